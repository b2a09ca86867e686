#!/bin/bash
# Runs the package's purge script in a root directory of its own, with copies of the tools that it needs.
set -euo pipefail

root=$(mktemp -d /var/tmp/dray-purge-test.XXXXXX)
trap 'rm -rf "$root"' EXIT
mkdir "$root"/{bin,dev}

for tool in sh find rm rmdir; do
    path=$(type -P "$tool")
    cp "$path" "$root/bin"
    ldd "$path" | grep -o '/[^ ]*' | xargs cp --parents -t "$root"
done
cp "${BASH_SOURCE[0]%/*}/../../../deploy/debian/dray/postrm" "$root"

# Prints what is left of the files $@, after a purge.
purge() {
    local file
    for file in etc/dray/node/key.pem var/lib/dray/{format,images/blob,state/node} var/lib/dray-scheduler/raft.log "$@"; do
        mkdir -p "$root/${file%/*}"
        touch "$root/$file"
    done
    mkdir -p "$root/var/lib/dray/volumes"

    chroot "$root" /bin/sh -c 'PATH=/bin . /postrm' postrm purge
    find "$root"/{etc,var/lib} -mindepth 1 \( -type f -o -empty \) -printf '%P\n' | sort | paste -sd ' '
}

set -x
[[ $(purge) == '' ]]
[[ $(purge var/lib/dray/volumes/db-0.data/image) == 'dray/format dray/volumes/db-0.data/image' ]]
