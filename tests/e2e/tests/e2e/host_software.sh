#!/bin/bash
# Unpacks Debian's ufw, firewalld, Docker and systemd-networkd into the root file system $1, without installing them.
set -euo pipefail
. deploy/host/apt.sh

root=$1
# After a run through sudo, the files belong to the user, and these programs insist on root.
[[ ! -O $root/complete ]] || exit 0
rm -rf "$root"
mkdir -p "$root"/{usr/{bin,sbin,lib,lib64},dev,proc,sys,run,tmp,var}
ln -s usr/{bin,sbin,lib,lib64} "$root"
ln -s ../run "$root/var/run"

fetch_packages "$root/apt" bookworm ufw firewalld docker.io systemd dbus dash coreutils grep sed procps netbase iproute2
for deb in "$root"/apt/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$deb" | tar -x -C "$root" --keep-directory-symlink
done
rm -r "$root/apt"

# What the packages' scripts would do.
cd "$root"
for program in ip{,6}tables{,-save,-restore}; do ln -sf xtables-nft-multi "usr/sbin/$program"; done
cp usr/share/ufw/{ufw.conf,iptables/*.rules} etc/ufw
chroot . systemd-sysusers
echo 0123456789abcdef0123456789abcdef >etc/machine-id
touch complete
