# shellcheck shell=bash
# A whole Debian 13 that boots with systemd, and runs sshd, cron and journald. Unlike the other images, it is built as root.

packages_debian=(debootstrap)

image_debian() {
    local layer=$1
    DEBOOTSTRAP_DIR=$packages/usr/share/debootstrap sh "$packages/usr/sbin/debootstrap" --variant=minbase \
        --keyring="$debian_keyring" --include=systemd,systemd-sysv,dbus,cron,openssh-server,openssh-client,procps \
        trixie "$layer" "$(debian_mirror)" >"$work/debootstrap.log" 2>&1 || { tail -n 5 "$work/debootstrap.log" >&2; return 1; }
    rm -rf "$layer"/{dev/*,var/cache/apt/*,var/lib/apt/lists/*,usr/share/{doc,man,locale}}
    echo 'deb http://deb.debian.org/debian trixie main' >"$layer/etc/apt/sources.list"
    # Each container creates its own machine ID and host keys.
    rm "$layer"/etc/ssh/ssh_host_* "$layer/var/lib/dbus/machine-id"
    : >"$layer/etc/machine-id"
    mkdir -p "$layer/etc/systemd/system/ssh.service.d"
    printf '[Service]\nExecStartPre=\nExecStartPre=/usr/bin/ssh-keygen -A\n' >"$layer/etc/systemd/system/ssh.service.d/host-keys.conf"
    diff_ids=() layers=()
    compression=1 add_layer "$layer"
    finish_image debian:13 '{"Cmd":["/sbin/init"],"Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin"]}' "$2"
}
