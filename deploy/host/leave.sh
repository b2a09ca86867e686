# shellcheck shell=sh
# Removes what Dray has put on a machine. Compiled into `clusterctl`, which sets $node_data, $node_run, $scheduler_data
# and $key_file, and calls one function. The directories may be shared, so only Dray's own entries are deleted.

stop_unit() {
    systemctl --quiet disable "$1" 2>/dev/null || true
    # Stopping fails if the unit isn't installed.
    systemctl stop "$1" || ! systemctl --quiet is-active "$1"
}

stop_scheduler() { stop_unit dray-scheduler; }

stop_node() {
    # The agent goes first, or it would restart the containers.
    stop_unit dray-node-agent
    stop_unit dray-containers
    stop_unit dray-drain
    # Only the shims of stopped containers remain in the agent's cgroup.
    systemctl kill --kill-whom=all --signal=KILL dray-node-agent 2>/dev/null || true
    unmount_below "$node_run/" "$node_data/volumes" "$node_data/containers" "$node_data/images" "$node_data/members" "$node_data/shadows"
    remove_entries "$node_run" 'assignment.json boot-ids catalog.json checkpoints containers failing-probes first-id floating-ips.json lease.json secrets volumes'
    ip -o link show | sed -nE 's/^[0-9]+: (dray0|dray-[a-z]+|dv[0-9a-f]{13})[:@].*/\1/p' |
        while read -r link; do ip link delete "$link" 2>/dev/null || true; done
    ip rule show | sed -nE 's/^([0-9]+):.*(iif dray0 |iif lo ipproto udp dport .* lookup 51820).*/\1/p' |
        while read -r priority; do ip rule delete priority "$priority"; done
    for family in bridge ip; do nft delete table "$family" dray 2>/dev/null || true; done
    nft delete table bridge dray_udp 2>/dev/null || true
}

erase_scheduler() {
    remove_entries "$scheduler_data" 'audit backups quarantine raft.log* snapshot-* lock'
    remove_entries "${key_file%/*}" "${key_file##*/}"
    # With DynamicUser, systemd has moved the directories and left symlinks.
    for name in dray-scheduler dray-scheduler-key; do
        rmdir "/var/lib/private/$name" 2>/dev/null || true
        [ -e "/var/lib/$name" ] || rm -f "/var/lib/$name"
    done
    remove_entries /etc/dray scheduler.toml
}

erase_node() {
    remove_entries "$node_data" 'ballast hardware-ids checkpoints containers images maintenance members previous probe shadows state volumes format'
    remove_entries /etc/dray 'node-agent.toml node'
}

# Unmounts everything whose path starts with one of the arguments, innermost first.
unmount_below() {
    for top; do awk -v top="$top" 'index($5, top) == 1 { print $5 }' /proc/self/mountinfo; done | sort -r |
        while read -r mount; do umount -l "$mount"; done
}

# Removes the entries $2 of directory $1, and then the directory if it is empty.
remove_entries() {
    [ -d "$1" ] || return 0
    # shellcheck disable=SC2086
    (cd "$1" && rm -rf --one-file-system -- $2)
    rmdir "$1" 2>/dev/null || true
}
