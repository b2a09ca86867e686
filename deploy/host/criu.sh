# shellcheck shell=bash
# Finds a tested version of CRIU that works on this kernel, or unpacks one from a newer Debian release. Sourced by setup-host.sh
# and doctor.sh.
#
# The result is $criu_prefix/criu: a symlink to the system's CRIU, or a launcher that runs the unpacked CRIU with
# its own dynamic linker, because it needs a newer libc than Debian 12 has.

readonly criu_prefix=${DRAY_CRIU_PREFIX:-/opt/dray/criu}
readonly criu_suites=(trixie sid)

# Tests the CRIU at $1. If it does not work on this host, prints the reason on one line and fails.
probe_criu() {
    local reason
    check_criu_version "$(criu_version "$1")" || return
    if ! reason=$("${BASH_SOURCE[0]%/*}/probe-criu.sh" "$1" 2>&1); then
        tr '\n' ' ' <<<"$reason" | cut -c -240
        return 1
    fi
}

criu_version() { "$1" --version 2>/dev/null | awk '/^Version/ { print $2 }'; }

# Fails and prints the reason unless CRIU version $1 is tested or listed in DRAY_ALLOW_CRIU.
check_criu_version() {
    local tested name
    tested=$(grep -v '^#' "${BASH_SOURCE[0]%/*}/criu-versions.txt" | xargs)
    for name in $tested ${DRAY_ALLOW_CRIU-}; do
        [[ ${name%.0} != "${1%.0}" ]] || return 0
    done
    echo "CRIU ${1:-of unknown version} is not a tested version (tested: $tested)"
    return 1
}

# Prints the path of the system's CRIU, if one is installed outside $criu_prefix.
system_criu() { PATH=/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin type -P criu; }

# Unpacks CRIU and its libraries from suite $1 into $2.
unpack_criu() {
    local suite=$1 root=$2 deb
    fetch_packages "$work/apt-$suite" "$suite" criu || return
    for deb in "$work/apt-$suite/archives"/*.deb; do
        dpkg-deb --fsys-tarfile "$deb" | tar -x -C "$root" --exclude='./usr/share/*' --exclude='*/gconv/*'
    done
}

# The launcher is relocatable, execs CRIU (no intermediate process), and keeps inherited file descriptors, which
# `criu swrk FD` needs. Unlike LD_LIBRARY_PATH, --library-path is not inherited by CRIU's child processes.
write_launcher() {
    local dir=$1 linker libraries
    linker=$(cd "$dir" && find root/ -path '*/ld-linux*.so.*' \( -type f -o -type l \) | sort | head -n 1)
    libraries=$(cd "$dir" && dirname "$(find root/ -name libc.so.6 | head -n 1)")
    [[ -n $linker && -x $dir/root/usr/sbin/criu ]] || { echo "CRIU or the dynamic linker is missing from the packages"; return 1; }
    cat >"$dir/criu" <<EOF
#!/bin/sh
# Written by Dray's setup-host.sh: starts this directory's CRIU with its own libraries.
d=\${0%/*}
exec "\$d/$linker" --library-path "\$d/$libraries" "\$d/root/usr/sbin/criu" "\$@"
EOF
    chmod 755 "$dir/criu"
}

# Moves directory $1 to $criu_prefix. A previous installation is deleted only afterwards.
install_criu() {
    local new=$1
    chmod 755 "$new"
    mkdir -p "$(dirname "$criu_prefix")"
    if [[ -e $criu_prefix ]]; then mv "$criu_prefix" "$work/old-criu"; fi
    mv "$new" "$criu_prefix"
}

try_system_criu() {
    local criu reason
    criu=$(system_criu) || { say criu "not installed on the system"; return 1; }
    if reason=$(probe_criu "$criu"); then
        mkdir "$work/system" && ln -s "$criu" "$work/system/criu"
        install_criu "$work/system"
        say criu "system version $(criu_version "$criu") works: linked from $criu_prefix/criu"
    else
        say criu "system version $(criu_version "$criu") does not work here: $reason"
        return 1
    fi
}

try_suite_criu() {
    local suite=$1 dir=$work/$1 reason
    mkdir -p "$dir/root"
    if reason=$(unpack_criu "$suite" "$dir/root" 2>&1 && write_launcher "$dir" && probe_criu "$dir/criu"); then
        install_criu "$dir"
        say criu "version $(criu_version "$criu_prefix/criu") from Debian $suite works: unpacked into $criu_prefix"
    else
        say criu "the version from Debian $suite does not work here: $reason"
        return 1
    fi
}

# Ensures that $criu_prefix/criu works. Tries the existing installation, the system's CRIU, then each Debian suite.
ensure_criu() {
    local suite reason
    if [[ -x $criu_prefix/criu ]]; then
        if reason=$(probe_criu "$criu_prefix/criu"); then
            say criu "$(criu_version "$criu_prefix/criu") at $criu_prefix/criu dumps and restores an open TCP connection"
            return
        fi
        say criu "$criu_prefix/criu no longer works: $reason"
    fi
    try_system_criu && return
    for suite in "${criu_suites[@]}"; do try_suite_criu "$suite" && return; done
    problem "no tested CRIU works on this kernel: containers run, but cannot be migrated or checkpointed"
    note "to use an untested version, set DRAY_ALLOW_CRIU=VERSION here, and allow_untested_criu in node-agent.toml"
}

# Reports whether a working CRIU is installed. Changes nothing.
check_criu() {
    local criu reason
    for criu in {/usr,/usr/local}/lib/dray/criu/criu "$criu_prefix/criu" "$(system_criu || true)"; do
        [[ -x $criu ]] || continue
        if reason=$(probe_criu "$criu"); then
            say criu "$(criu_version "$criu") at $criu dumps and restores an open TCP connection"
            return
        fi
        say criu "$criu does not work here: $reason"
    done
    problem "no working CRIU, so nothing can be migrated: install the package dray-criu, or run setup-host.sh"
}
