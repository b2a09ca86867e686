# shellcheck shell=bash
# Reports missing kernel features that Dray uses, and the effect of each. Sourced by preflight.sh, setup-host.sh and doctor.sh.
# Changes nothing: every probe runs in temporary namespaces.

problems=0
say() { printf '%-9s %s\n' "$1:" "$2"; }
note() { say note "$1"; }
problem() {
    say PROBLEM "$1"
    problems=$((problems + 1))
}

# Succeeds if version $1 is $2 or newer.
is_at_least() { printf '%s\n' "$2" "$1" | sort --version-sort --check=quiet; }

# Needs neither root nor packages.
check_platform() {
    [[ $(uname -m) == x86_64 ]] || problem "the architecture is $(uname -m), and Dray needs x86-64"
    is_at_least "$(uname -r)" 6.1 || problem "the kernel is $(uname -r), and Dray needs Linux 6.1 or newer"
}

in_namespaces() { unshare --net --mount bash -euc "$1" >/dev/null 2>&1; }
kernel_probe() { perl "${BASH_SOURCE[0]%/*}/probe-kernel.pl" "$@" 2>/dev/null; }

has_user_namespaces() { unshare --user --map-root-user true 2>/dev/null; }
has_time_namespaces() { [[ -e /proc/self/ns/time ]]; }
has_overlayfs() {
    in_namespaces 'mount -t tmpfs t /mnt; cd /mnt; mkdir l u w m
        mount -t overlay o -o lowerdir=l,upperdir=u,workdir=w,xino=on m'
}
has_idmapped_mounts() { kernel_probe idmapped-mounts /; }
# Runs script $1 in a new ext4 on the loop device $loop.
in_ext4() {
    in_namespaces 'mount -t tmpfs t /mnt; cd /mnt; mkdir m; mke2fs -q -t ext4 image 8M; mount -o loop image m; cd m
        loop=$(basename "$(findmnt -n -o SOURCE /mnt/m)");'"$1"
}
has_ext4_on_loop_devices() { in_ext4 true; }
has_inode_goal() { in_ext4 'echo 99 >"/sys/fs/ext4/$loop/inode_goal"; : >file; [[ $(stat -c %i file) == 99 ]]'; }
has_choice_of_loop_numbers() { ! grep -qsv '^0$' /sys/module/loop/parameters/max_part; }
# A mount must get the lowest free number. Others on this machine may take or free one meanwhile.
has_choice_of_device_numbers() {
    in_namespaces 'next() { mount -t ramfs r /mnt && stat -c %d /mnt && umount /mnt; }
        for _ in {1..20}; do first=$(next); [[ $(next) != "$first" ]] || exit 0; done; exit 1'
}
has_btf() { [[ -e /sys/kernel/btf/vmlinux ]]; }
has_veth() { in_namespaces 'ip link add probe0 type veth peer name probe1'; }
has_bridge() { in_namespaces 'ip link add probe0 type bridge'; }
has_vxlan() { in_namespaces 'ip link add probe0 type vxlan id 1 dstport 4789 nolearning'; }
has_tc_bpf() { in_namespaces 'tc qdisc add dev lo clsact && tc filter add dev lo egress bpf bytecode "1,6 0 0 0"'; }
has_seccomp() { [[ -e /proc/sys/kernel/seccomp/actions_avail ]]; }
has_userfaultfd() { kernel_probe userfaultfd-wp-async; }
has_pagemap_scan() { kernel_probe pagemap-scan; }

cgroup_layout() {
    if [[ $(stat -f -c %T /sys/fs/cgroup 2>/dev/null) == cgroup2fs ]]; then
        echo v2
    elif [[ -d /sys/fs/cgroup/memory && -d /sys/fs/cgroup/freezer ]]; then
        echo "v1 controllers (hybrid)"
    fi
}

# feature | effect if it is missing
readonly required_features='
user_namespaces|containers cannot start: each gets a private UID range
overlayfs|containers cannot start: their root filesystem is an overlay of shared layers
idmapped_mounts|containers cannot start: layers are stored with unmapped IDs and mapped at mount time (Linux 5.12 or newer)
ext4_on_loop_devices|containers cannot start: their layers and volumes are disk images (modules loop and ext4, package e2fsprogs)
inode_goal|containers cannot start: their files get their inode numbers through /sys/fs/ext4, which must be writable
choice_of_loop_numbers|volumes cannot keep their device numbers: load the module loop without max_part
choice_of_device_numbers|containers cannot keep their device numbers: the kernel needs ramfs
btf|tasks cannot migrate: the kernel needs CONFIG_DEBUG_INFO_BTF
veth|containers get no network
bridge|containers get no network
vxlan|containers on different nodes cannot reach each other
tc_bpf|tasks with allowFrom cannot start (modules sch_ingress and cls_bpf)
seccomp|containers run without a system call filter'
readonly optional_features='
time_namespaces|the monotonic clock jumps when a process is migrated
userfaultfd|no asynchronous write protection (Linux 6.7 or newer): pre-copy cannot use it
pagemap_scan|no PAGEMAP_SCAN (Linux 6.7 or newer): pre-copy cannot use it'

# Calls function $1 for each missing feature in table $2, and counts the available features in $present.
test_features() {
    local report=$1 feature meaning
    while IFS='|' read -r feature meaning; do
        [[ -n $feature ]] || continue
        if "has_$feature"; then
            present=$((present + 1))
        else
            "$report" "no ${feature//_/ }: $meaning"
        fi
    done <<<"$2"
}

check_kernel() {
    local present=0 layout
    test_features problem "$required_features"
    test_features note "$optional_features"
    say kernel "$(uname -r): $present features present"
    layout=$(cgroup_layout)
    if [[ -n $layout ]]; then say cgroups "$layout"; else problem "no usable cgroup hierarchy: containers cannot start"; fi
}

check_limits() {
    local hard
    hard=$(ulimit -H -n)
    [[ $hard == unlimited || $hard -ge 20000 ]] || note "the hard limit on open files is $hard: a busy node needs 20000 or more"
    setpriv --dump 2>/dev/null | grep -q '^Capability bounding set:.*sys_resource' ||
        note "no CAP_SYS_RESOURCE: container ulimits cannot exceed the host's, and dumping a container requires a user namespace"
    [[ $(stat -f -c %T /run) == tmpfs ]] ||
        note "/run is not a tmpfs: CRIU cannot cache its kernel feature checks; 'clusterctl local' gives each node its own tmpfs"
}
