#!/bin/bash
# Prints a line "TOPIC: RESULT" for each thing that Dray needs. Changes nothing. Compiled into `clusterctl doctor`.
#
# usage: doctor.sh RUN_DIR DATA_DIR
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/criu.sh"
. "$here/kernel.sh"

# program | Debian package | what needs it
readonly programs='dray-node-agent|dray|the node
nft|nftables|the firewall
ip|iproute2|the network
tini-static|tini|containers with `init`
mke2fs|e2fsprogs|images and volumes
busybox|busybox-static|the check of CRIU
perl|perl-base|the check of the kernel'

# Prints what volumes need and the file system of the empty directory $1 can't do. The agent tries the same.
missing_feature() {
    local -r bytes=$((1 << 20))
    truncate --size "$bytes" "$1/one" "$1/other" || return 0
    if ! kernel_probe rename-exchange "$1/one" "$1/other"; then
        echo "can't swap two files atomically, so volumes couldn't be created"
    elif ! fallocate --keep-size --length "$bytes" "$1/one" || (($(stat -c '%b * %B' "$1/one") < bytes)); then
        echo "can't allocate space in advance, so volumes would lose writes on a full disk"
    elif ! fallocate --punch-hole --length "$bytes" "$1/one"; then
        echo "can't punch holes into files, so volumes couldn't be copied"
    fi
}

check_data_dir() {
    local existing=$1 scratch missing
    while [[ ! -d $existing ]]; do existing=$(dirname "$existing"); done
    if ! scratch=$(mktemp --directory --tmpdir="$existing" 2>&1); then
        problem "can't write to $existing: $scratch"
        return
    fi
    missing=$(missing_feature "$scratch" 2>/dev/null)
    rm -r "$scratch"

    local -r kind=$(findmnt --noheadings --output FSTYPE --target "$existing" | tail -n 1)
    if [[ -z $missing ]]; then
        say disk "$1 is on $kind"
    elif (($(stat -f -c '%a * %S' "$existing") < 1 << 20 && $(stat -f -c %b "$existing") > 0)); then
        problem "the disk of $1 is full"
    else
        problem "$1 is on $kind, which $missing: put data_dir on ext4, XFS or btrfs (with ZFS, on a zvol)"
    fi
}

say machine "$(. /etc/os-release && echo "${PRETTY_NAME-unknown}"), $(uname -m), $(nproc) CPUs"
check_platform
[[ -d /run/systemd/system ]] || problem "systemd isn't running: Dray's services can't start"
while IFS='|' read -r program package purpose; do
    command -v "$program" >/dev/null || problem "no $program, for $purpose: install the package $package"
done <<<"$programs"
command -v restic >/dev/null || note "no restic, which a scheduler needs for volume backups: install the package restic"
command -v wg >/dev/null || note "no wg, which a node needs for encryption: install the package wireguard-tools"
[[ $(timedatectl show --property NTPSynchronized --value 2>/dev/null) != no ]] ||
    note "the clock isn't synchronized: timestamps and schedules may be off"
# Without their tools, the probes would report that the kernel lacks everything.
if command -v ip >/dev/null && command -v perl >/dev/null; then
    check_kernel
    check_limits
    check_data_dir "${2-/var/lib/dray}"
fi
if ! grep -qw tracefs /proc/filesystems || grep -qsF '[confidentiality]' /sys/kernel/security/lockdown; then
    note "no tracefs: mounted volumes can't be migrated, replicated or backed up; boot with lockdown=integrity"
fi
# The agent lists its failing probes in its run directory.
if [[ -r ${1-}/failing-probes ]]; then
    while read -r failure; do problem "$failure"; done <"$1/failing-probes"
fi
check_criu
