# shellcheck shell=bash
# Prepares Debian kernels for the VMs. Sourced by build.sh.

# Modules needed to mount the root file system.
readonly boot_modules=(virtio_pci virtio_blk ext4)
# Drivers for hardware that QEMU does not have. They make up half of the size.
readonly unused_drivers=(gpu media net/wireless net/ethernet infiniband scsi staging isdn usb iio hwmon)

# Puts the kernel of suite $2 into kernel-$1 and its modules below the root directory $3.
make_kernel() {
    local kind=$1 suite=$2 dir=$3 apt=$work/apt-$1 unpacked=$work/unpacked-$1 version driver
    local -a excluded=(--exclude='*/kernel/sound')
    for driver in "${unused_drivers[@]}"; do excluded+=(--exclude="*/kernel/drivers/$driver"); done
    write_apt_config "$apt" "$suite"
    fetch_kernel "$apt"
    mkdir -p "$unpacked" "$out/kernel-$kind" "$dir/usr/lib/modules"
    dpkg-deb --fsys-tarfile "$apt"/linux-image-*.deb | tar -x -C "$unpacked" "${excluded[@]}"
    version=$(basename "$unpacked"/boot/vmlinuz-*)
    version=${version#vmlinuz-}
    mv "$unpacked"/{,usr/}lib/modules/"$version" "$dir/usr/lib/modules/" 2>/dev/null || true
    chroot "$dir" depmod "$version"
    make_initrd "$dir" "$version" "$out/kernel-$kind/initrd"
    cp "$unpacked/boot/vmlinuz-$version" "$out/kernel-$kind/vmlinuz"
    echo "$version" >"$out/kernel-$kind/version"
}

# Downloads the kernel package that the suite's metapackage depends on, without dependencies: it is only unpacked.
fetch_kernel() {
    local apt=$1 package
    (
        export APT_CONFIG=$apt/apt.conf
        apt-get -qq update
        package=$(apt-cache depends linux-image-amd64 | awk '$1 == "Depends:" && !found { print $2; found = 1 }')
        cd "$apt" && apt-get -qq download "$package"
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
