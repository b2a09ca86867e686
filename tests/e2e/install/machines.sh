#!/bin/bash
# Runs a command on a network with four machines, a to d at 192.0.2.1 to 192.0.2.4. Each has its own sshd, /etc, /run and
# /var/lib, and Dray's binaries. `systemctl` in this directory stands in for systemd; `make test-vm` has the real one.
# Everything ends with the command.
#
# usage: machines.sh BINARIES_DIR COMMAND...
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)

# Runs in a machine's namespaces.
boot() {
    local name=$1 disk=$LAB/$1
    mkdir -p "$disk"/{etc,work,lib,tmp}
    mount -t overlay etc -o "lowerdir=/etc,upperdir=$disk/etc,workdir=$disk/work" /etc
    mount --bind "$disk/lib" /var/lib
    mount -t tmpfs -o mode=755 run /run
    mkdir -p /run/systemd/system /run/sshd
    [[ -e $disk/etc/dray ]] || rm -rf /etc/dray
    hostname "$name"
    exec /usr/sbin/sshd -D -e -f "$LAB/sshd_config" 2>>"$LAB/$name-sshd.log"
}

# Starts machine $1 with address 192.0.2.$2.
power_on() {
    local pid
    unshare --net --uts --mount --propagation slave "$LAB/machines.sh" --boot "$1" &
    pid=$! && disown && echo "$pid" >"$LAB/$1.pid"
    wait_for_machine "$1" grep -sqx sshd "/proc/$pid/comm"
    ip link add "to-$1" master wire up type veth peer eth0 netns "$pid"
    nsenter -t "$pid" -n sh -c "ip link set lo up && ip link set eth0 up && ip address add 192.0.2.$2/24 dev eth0"
    wait_for_machine "$1" bash -c ": <>/dev/tcp/192.0.2.$2/22"
}

# Waits until a command succeeds. Exits with the log of machine $1 if its sshd is gone.
wait_for_machine() {
    until "${@:2}" 2>/dev/null; do
        if [[ ! -e /proc/$(<"$LAB/$1.pid") ]]; then
            echo "machine $1 didn't start: $(<"$LAB/$1-sshd.log")" >&2
            exit 1
        fi
        sleep 0.02
    done
}

# Stops machine $1 and all its processes, and wipes its disk.
destroy() {
    local uts process
    uts=$(readlink "/proc/$(<"$LAB/$1.pid")/ns/uts")
    ip link delete "to-$1"
    for process in /proc/[0-9]*; do
        [[ $(readlink "$process/ns/uts" 2>/dev/null) != "$uts" ]] || kill -KILL "${process#/proc/}" 2>/dev/null || true
    done
    MACHINE=$1 "$LAB/bin/systemctl" stop dray-containers
    rm -rf "${LAB:?}/$1"
}

# Runs as the first process of a PID namespace.
inside() {
    mkdir "$LAB/bin"
    ln -s "$(realpath "$1")"/{clusterctl,dray-scheduler,dray-node-agent} "$here/systemctl" "$LAB/bin"
    ln -s "$here/machines.sh" "$LAB"
    ssh-keygen -q -t ed25519 -N '' -f "$LAB/key"
    export PATH=$LAB/bin:$PATH DRAY_CONFIG=$LAB/admin/config.yaml DRAY_SSH="ssh -F $LAB/ssh_config"
    printf '%s\n' "HostKey $LAB/key" "AuthorizedKeysFile $LAB/key.pub" 'StrictModes no' 'UsePAM yes' 'PidFile none' \
        "SetEnv PATH=$PATH LAB=$LAB" >"$LAB/sshd_config"
    printf '%s\n' "IdentityFile $LAB/key" 'StrictHostKeyChecking no' 'UserKnownHostsFile /dev/null' 'LogLevel error' \
        'BatchMode yes' 'KexAlgorithms curve25519-sha256' >"$LAB/ssh_config"
    ip link set lo up
    ip link add wire up type bridge
    ip address add 192.0.2.254/24 dev wire
    power_on a 1 && power_on b 2 && power_on c 3 && power_on d 4
    ssh() { command ssh -F "$LAB/ssh_config" "$@"; }
    export -f power_on wait_for_machine destroy ssh
    "${@:2}"
}

clean_up() {
    find /sys/fs/cgroup/ -depth -type d -path "*/${LAB##*/}*" -exec rmdir {} + 2>/dev/null || true
    rm -rf "$LAB"
}

case $1 in
--boot) boot "$2" ;;
--inside) inside "${@:2}" ;;
*)
    LAB=$(mktemp -d /var/tmp/dray-machines.XXXXXX) && export LAB
    trap clean_up EXIT
    chmod 755 "$LAB"
    timeout --foreground -s KILL 30m unshare --net --pid --fork --kill-child --mount-proc --propagation slave \
        tini -- "$here/machines.sh" --inside "$@"
    ;;
esac
