#!/bin/bash
# Installs Chromium for the console's tests. Ubuntu has it only as a snap, so on a system other than Debian, this unpacks
# Debian 12's into TOOLS/chromium, and writes the launcher TOOLS/bin/chromium.
# usage: install-chromium.sh TOOLS
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
readonly here unpacked=$1/chromium launcher=$1/bin/chromium
. "$here/apt.sh"

[[ ! -x /usr/bin/chromium && ! -x $launcher ]] || exit 0
if grep -qx ID=debian /etc/os-release; then exec "$here/install-tools.sh" /usr/bin/chromium:chromium; fi

"$here/install-tools.sh" fc-list:fontconfig
echo "unpacking Debian's Chromium into $unpacked"
rm -rf "$unpacked"
fetch_packages "$unpacked/apt" bookworm chromium
# Chromium executes itself again, so it runs with the host's dynamic linker, which needs the host's libc.
rm "$unpacked"/apt/archives/libc6_*.deb
for deb in "$unpacked"/apt/archives/*.deb; do dpkg-deb --extract "$deb" "$unpacked"; done
rm -rf "$unpacked/apt"

mkdir -p "${launcher%/*}"
cat >"$launcher" <<EOF
#!/bin/sh
d='$unpacked'
export LD_LIBRARY_PATH="\$d/usr/lib/x86_64-linux-gnu:\$d/lib/x86_64-linux-gnu:\$d/usr/lib/x86_64-linux-gnu/pulseaudio"
exec "\$d/usr/lib/chromium/chromium" "\$@"
EOF
chmod 755 "$launcher"
