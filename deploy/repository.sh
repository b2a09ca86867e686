#!/bin/bash
# Makes a directory of release files an apt repository, writes their checksums, and signs both. Run by `make dist` as
# the user, whose keyring has the key. To sign on another machine than the one that built the files, run it again there.
# usage: repository.sh DIRECTORY
#
# DRAY_SIGNING_KEY     the fingerprint of a secret key in gpg's keyring. Without it, nothing is signed.
# DRAY_REPOSITORY_URL  where the directory will be published. Without it, there is no dray.sources.
set -euo pipefail
export LC_ALL=C
umask 022

readonly key=${DRAY_SIGNING_KEY-} url=${DRAY_REPOSITORY_URL-}
cd "${1:?usage: repository.sh DIRECTORY}"
compgen -G '*.deb' >/dev/null || { echo "$1 has no packages; run \`make dist\`" >&2; exit 1; }
if [[ -n $key ]] && ! gpg --list-secret-keys "$key" &>/dev/null; then
    echo "DRAY_SIGNING_KEY is $key, but gpg has no such secret key. Import it, and run: $0 $1" >&2
    exit 1
fi

sign() { gpg --local-user "$key" --digest-algo SHA512 --armor "$@"; }

rm -f Packages Release InRelease SHA256SUMS SHA256SUMS.asc dray.asc dray.sources
apt-ftparchive packages . | sed 's|^Filename: \./|Filename: |' >Packages
# Written afterwards, or Release would list itself.
release=$(apt-ftparchive -o APT::FTPArchive::Release::Origin=Dray -o APT::FTPArchive::Release::Label=Dray release .)
echo "$release" >Release

if [[ -n $url ]]; then
    printf '%s\n' 'Types: deb' "URIs: $url" 'Suites: ./' 'Signed-By: /etc/apt/keyrings/dray.gpg' >dray.sources
else
    echo "DRAY_REPOSITORY_URL isn't set, so there is no dray.sources" >&2
fi
if [[ -n $key ]]; then
    gpg --armor --export-options export-minimal --export "$key" >dray.asc
    sign --output InRelease --clearsign Release
fi

checksums=$(find . -maxdepth 1 -type f -printf '%f\0' | sort -z | xargs -0 sha256sum)
echo "$checksums" >SHA256SUMS
if [[ -n $key ]]; then
    sign --output SHA256SUMS.asc --detach-sign SHA256SUMS
else
    echo "warning: DRAY_SIGNING_KEY isn't set, so nothing is signed. apt will refuse $1 as a repository," \
        "but installs its .deb files by path" >&2
fi
