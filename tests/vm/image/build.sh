#!/bin/bash
# Builds the VM images for `make test-vm` in target/vm. Idempotent: existing outputs are kept.
# usage: build.sh [12 | 13]...
#
#   tools/            QEMU and debootstrap of Debian 12, unpacked; nothing is installed on this machine
#   qemu, qemu-img    launchers for the unpacked QEMU and its disk image tool
#   debian-N/         for each release of Debian that is named, or for both:
#     base.img        its root file system with the kernels' modules, built without a loop device
#     kernel-KIND/    vmlinuz and initrd of each kernel: "stable" is the release's own, "backports" a newer one
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
readonly root
readonly here=$root/tests/vm/image out=$root/target/vm
readonly -A codenames=([12]=bookworm [13]=trixie)
readonly guest_packages=(
    systemd systemd-sysv udev dbus kmod qemu-guest-agent
    iproute2 iputils-ping nftables wireguard-tools busybox-static procps
    openssh-server openssh-client python3
    ca-certificates e2fsprogs tini restic # the packages depend on them, and the VMs cannot download them
)
# A normal installation of Debian 13 has systemd's sysctl settings, such as reverse path filtering.
readonly -A release_packages=([trixie]=linux-sysctl-defaults)

. "$root/deploy/host/apt.sh"
. "$here/kernel.sh"

say() { printf 'image: %s\n' "$1"; }

# Unpacks every downloaded package of $1 into $2.
unpack_all() {
    local deb
    mkdir -p "$2"
    for deb in "$1"/archives/*.deb; do
        dpkg-deb --fsys-tarfile "$deb" | tar -x -C "$2" --exclude='./usr/share/doc/*' --exclude='./usr/share/man/*'
    done
}

# Unpacks QEMU with all its libraries, because packages of one Debian release cannot be mixed with another's on the host.
make_tools() {
    local tools=$out/tools
    [[ -x $out/qemu && -x $out/qemu-img ]] && return
    say "QEMU and debootstrap"
    rm -rf "$tools"
    fetch_packages "$work/tools" bookworm qemu-system-x86 qemu-utils debootstrap
    unpack_all "$work/tools" "$tools"
    make_starter qemu-img qemu-img
    make_starter qemu qemu-system-x86_64 -L "$tools/usr/share/qemu" -L "$tools/usr/share/seabios"
}

# Writes launcher $1, which runs the unpacked binary $2 with arguments $3...
make_starter() {
    local tools=$out/tools file=$out/$1 program=$2
    local libraries=$tools/lib/x86_64-linux-gnu:$tools/usr/lib/x86_64-linux-gnu
    shift 2
    cat >"$file" <<SCRIPT
#!/bin/sh
# Written by tests/vm/image/build.sh.
export QEMU_MODULE_DIR=$tools/usr/lib/x86_64-linux-gnu/qemu
exec $tools/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2 --library-path $libraries \\
    $tools/usr/bin/$program $* "\$@"
SCRIPT
    chmod 755 "$file"
}

# Creates a minimal Debian with systemd and the QEMU guest agent, through which the tests run commands. Cached as a
# tar file, because it takes a minute to build and rarely changes.
make_root() {
    local release=$1 dir=$2 packages archive
    packages=$(IFS=,; echo "${guest_packages[*]}")${release_packages[$release]:+,${release_packages[$release]}}
    archive=$out/root-$(sha256sum <<<"$release $packages" | cut -c -16).tar
    if [[ ! -e $archive ]]; then
        bootstrap_root "$release" "$dir" "$packages"
        tar -cf "$archive.new" -C "$dir" .
        mv "$archive.new" "$archive"
    else
        mkdir "$dir"
        tar -xf "$archive" -C "$dir"
    fi
    configure_root "$dir"
}

bootstrap_root() {
    local release=$1 dir=$2 packages=$3
    DEBOOTSTRAP_DIR=$out/tools/usr/share/debootstrap sh "$out/tools/usr/sbin/debootstrap" \
        --variant=minbase --keyring="$debian_keyring" --include="$packages" \
        "$release" "$dir" "$(debian_mirror)" >"$out/debootstrap.log" 2>&1 ||
        { tail -n 5 "$out/debootstrap.log" >&2; return 1; }
    rm -rf "$dir"/var/cache/apt/* "$dir"/var/lib/apt/lists/* "$dir"/usr/share/{doc,man,locale}
}

configure_root() {
    local dir=$1 unit
    echo '/dev/vda / ext4 defaults 0 1' >"$dir/etc/fstab"
    echo machine >"$dir/etc/hostname"
    : >"$dir/etc/machine-id"
    printf '[Journal]\nStorage=persistent\nForwardToConsole=no\n' >"$dir/etc/systemd/journald.conf"
    # The VMs need no login, NTP or periodic maintenance jobs.
    for unit in getty@tty1.service serial-getty@ttyS0.service systemd-timesyncd.service systemd-logind.service \
        systemd-pstore.service systemd-update-utmp.service apt-daily.timer \
        apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer fstrim.timer e2scrub_reap.service; do
        ln -sf /dev/null "$dir/etc/systemd/system/$unit"
    done
    # The guest agent's unit waits for its device, which udev announces.
    ln -sf /usr/lib/systemd/system/multi-user.target "$dir/etc/systemd/system/default.target"
}

make_image() {
    local release=${codenames[$1]} image=$out/debian-$1 dir=$work/root
    [[ -e $image/base.img ]] && return
    say "Debian $release, its kernel and one from backports"
    make_root "$release" "$dir"
    make_kernel "$release" "$dir" "$image/kernel-stable"
    make_kernel "$release-backports" "$dir" "$image/kernel-backports"
    truncate -s 8G "$work/base.img"
    mke2fs -q -t ext4 -d "$dir" "$work/base.img"
    mv "$work/base.img" "$image/base.img"
    rm -rf --one-file-system "$dir"
}

(($#)) || set -- 12 13
for debian; do
    [[ -v codenames[$debian] ]] || { echo "no image of Debian $debian: use 12 or 13" >&2; exit 2; }
done

mkdir -p "$out"
work=$(mktemp -d "$out/work.XXXXXX")
trap 'rm -rf "$work"' EXIT
# Rebuild the outputs when these scripts change.
recipe=$(cat "$here"/*.sh "$here/init" | sha256sum | cut -c -16)
if [[ $(cat "$out/recipe" 2>/dev/null) != "$recipe" ]]; then
    rm -rf "$out"/{debian-*,qemu,qemu-img}
    echo "$recipe" >"$out/recipe"
fi
make_tools
for debian; do make_image "$debian"; done
