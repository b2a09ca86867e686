#!/bin/bash
# Tests which CRIU `make setup` installs. The "tested build" is a package of the CRIU at $1, in a local archive.
set -euo pipefail

readonly real=$1
top=$(mktemp -d /var/tmp/dray-criu-test.XXXXXX)
trap 'rm -rf "$top"' EXIT
cp -r "${BASH_SOURCE[0]%/*}/../../../deploy/host" "$top"
cd "$top"

mkdir -p package/{DEBIAN,usr/sbin} good forged
if [[ -d ${real%/*}/root ]]; then
    cp -a "${real%/*}/root/usr" package
else
    cp "$real" package/usr/sbin
    ldd "$real" | grep -o '/[^ ]*' | xargs cp --parents -t package
fi
printf '%s\n' 'Package: criu' 'Version: 4+b1' 'Architecture: all' 'Maintainer: test' 'Description: test' >package/DEBIAN/control
dpkg-deb -Znone --build package good/criu_4+b1.deb >/dev/null
touch package/usr/backdoor
dpkg-deb -Znone --build package forged/criu_4+b1.deb >/dev/null
(cd good && sha256sum ./*.deb) >host/criu-packages.txt

printf '#!/bin/sh\nexec %s "$@"\n' "$real" >working
printf '#!/bin/sh\n[ "$1" != restore ] && exec %s "$@"\n' "$real" >broken
printf '#!/bin/sh\n[ "$1" != --version ] && exec %s "$@"\necho Version: 4.1.1\n' "$real" >old
chmod +x working broken old

# Runs the setup with the system's CRIU $1 and the archives $2..., without a Debian mirror.
setup() (
    system=$top/$1
    DRAY_CRIU_ARCHIVES=$(printf "copy:$top/%s " "${@:2}")
    DRAY_CRIU_PREFIX=$top/installed
    work=$(mktemp -d -p "$top")
    for script in apt criu kernel; do . "$top/host/$script.sh"; done
    debian_mirror() { :; }
    system_criu() { echo "$system"; }
    ensure_criu
)

set -x
output=$(setup broken forged)
[[ $output == *'right checksum'*'restore of an open TCP connection failed'*PROBLEM* && ! -e installed ]]

output=$(setup old missing)
[[ $output == *'needs CRIU 4.2 or newer'*PROBLEM* && ! -e installed ]]

output=$(setup working missing)
[[ $output == *'not the tested build'* && $output != *PROBLEM* && -L installed/criu ]]

output=$(setup working missing forged good)
[[ $output != *'not the tested build'* && -d installed/root && ! -e installed/root/usr/backdoor ]]
grep -qx "$(cut -c -64 host/criu-packages.txt) criu 4+b1 criu 4+b1" installed/packages.txt

# Once the tested build is installed, no archive is needed.
[[ $(setup working missing) == "$output" ]]
