#!/bin/bash
# Tests whether a CRIU binary works on this kernel: dumps a process with an open TCP connection, restores it, and sends
# another line over the connection. On success, prints nothing and exits with 0. On failure, prints the reason to stderr.
#
# usage: probe-criu.sh CRIU [IMAGES]
#
# IMAGES is a new directory outside /run, in which the images are kept.
#
# The test runs in temporary network, PID, mount and IPC namespaces.
set -euo pipefail

readonly port=4711

fail() {
    echo "$1" >&2
    [[ -r ${2-} ]] && grep Error "$2" | grep -v -m 1 RLIMIT_NOFILE >&2
    exit 1
}

# Closes inherited file descriptors. CRIU would dump them too, and their files are on mounts outside this namespace.
close_inherited() {
    local link fd
    for link in /proc/self/fd/*; do
        fd=${link##*/}
        ((fd <= 2 || fd == 255)) || eval "exec $fd>&-"
    done
}

# Sends one line through fd 3 and expects it back.
echoed() {
    local answer=
    echo "$1" >&3
    read -r -t 5 -u 3 answer && [[ $answer == "$1" ]]
}

connect() {
    local try
    for ((try = 0; try < 100; try++)); do
        { exec 3<>"/dev/tcp/127.0.0.1/$port"; } 2>/dev/null && return
        sleep 0.02
    done
    fail "failed to connect to the probe's server"
}

await_end() {
    local try
    for ((try = 0; try < 100; try++)); do
        [[ ! -e /proc/$1 ]] && return
        sleep 0.02
    done
    return 1
}

# Runs as PID 1 of the namespaces.
probe() {
    local criu=$1 images=${2:-/run/images} server
    close_inherited
    # CRIU caches its kernel feature checks in /run. A private tmpfs keeps that cache off the host.
    mount -t tmpfs tmpfs /run
    mkdir "$images"
    busybox ip link set lo up
    setsid busybox nc -l -p "$port" -e busybox cat </dev/null >/dev/null 2>&1 &
    server=$!
    # The shell would report that the dump has killed its job.
    disown
    connect
    echoed before || fail "the probe's server does not respond"

    local common=(--images-dir "$images" --work-dir /run --tcp-established --network-lock skip)
    "$criu" dump --tree "$server" "${common[@]}" --log-file dump.log >&2 ||
        fail "dump of an open TCP connection failed" /run/dump.log
    await_end "$server" || fail "the dumped process still exists"
    # Close fd 3, so that CRIU does not inherit the client end of the connection.
    "$criu" restore --restore-detached "${common[@]}" --log-file restore.log 3>&- >&2 ||
        fail "restore of an open TCP connection failed" /run/restore.log
    echoed after || fail "the connection is dead after the restore"
}

if [[ ${1-} == --inside ]]; then
    probe "${@:2}"
elif [[ $# -le 2 && -x ${1-} ]]; then
    exec timeout 30 unshare --net --ipc --mount --pid --fork --kill-child --mount-proc bash "$0" --inside "$@"
else
    fail "usage: ${0##*/} CRIU [IMAGES]"
fi
