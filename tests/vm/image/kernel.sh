# shellcheck shell=bash
# Prepares Debian kernels for the VMs. Sourced by build.sh.

# Modules needed to mount the root file system.
readonly boot_modules=(virtio_pci virtio_blk ext4)
# Drivers for hardware that QEMU does not have. They make up half of the size.
readonly unused_drivers=(gpu media net/wireless net/ethernet infiniband scsi staging isdn usb iio hwmon)

# Puts the kernel of suite $1 into the directory $3, and its modules below the root directory $2.
make_kernel() {
    local suite=$1 dir=$2 to=$3 apt=$work/apt-$1 unpacked=$work/unpacked-$1 version driver deb modules
    local -a excluded=(--exclude='*/kernel/sound')
    for driver in "${unused_drivers[@]}"; do excluded+=(--exclude="*/kernel/drivers/$driver"); done
    write_apt_config "$apt" "$suite"
    fetch_kernel "$apt"
    mkdir -p "$unpacked" "$to" "$dir/usr/lib/modules"
    for deb in "$apt"/*.deb; do
        dpkg-deb --fsys-tarfile "$deb" | tar -x -C "$unpacked" "${excluded[@]}"
    done

    # Older packages use /lib and /boot. Newer ones have the kernel beside its modules, in /usr/lib.
    modules=$(find "$unpacked" -type d -regex '.*/lib/modules/[0-9][^/]*')
    version=${modules##*/}
    cp "$(find "$unpacked" -type f -name 'vmlinuz*' -print -quit)" "$to/vmlinuz"
    mv "$modules" "$dir/usr/lib/modules/"
    chroot "$dir" depmod "$version"
    make_initrd "$dir" "$version" "$to/initrd"
    echo "$version" >"$to/version"
}

# Downloads the kernel that the suite's metapackage depends on, without other dependencies: it is only unpacked.
# Newer kernels are split into several packages, each with the version in its name.
fetch_kernel() {
    local apt=$1
    (
        export APT_CONFIG=$apt/apt.conf
        apt-get -qq update
        cd "$apt" && apt-cache depends --recurse --important linux-image-amd64 |
            grep -E '^linux-[a-z]+-[0-9]' | xargs apt-get -qq download
    ) >"$apt/apt.log" 2>&1 || { tail -n 2 "$apt/apt.log" >&2; return 1; }
}

# Builds a small initrd: busybox, the root disk's modules in dependency order, and the init script.
make_initrd() {
    local dir=$1 version=$2 file=$3 tree=$work/initrd-$2 module path
    mkdir -p "$tree"/{bin,dev,proc,sys,root,modules}
    cp "$dir/bin/busybox" "$tree/bin/"
    cp "$here/init" "$tree/init"
    for module in "${boot_modules[@]}"; do
        # insmod PATH ...
        chroot "$dir" modprobe --set-version "$version" --show-depends "$module"
    done | awk '$1 == "insmod" && !seen[$2]++ { print $2 }' >"$work/modules-$version"
    while read -r path; do
        case $path in
        *.xz) xz -dc "$dir$path" >"$tree/modules/$(basename "$path" .xz)" ;;
        *) cp "$dir$path" "$tree/modules/" ;;
        esac
        basename "$path" .xz >>"$tree/modules/order"
    done <"$work/modules-$version"
    (cd "$tree" && find . | busybox cpio -o -H newc 2>/dev/null | gzip -1) >"$file"
}
