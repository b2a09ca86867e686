#!/bin/bash
# Refuses a machine on which `make demo` or `make test` can't work. Takes no time, needs no packages, and changes nothing.
# Then asks for sudo's password, if any, and keeps it valid until the process MAKE_PID exits.
# usage: preflight.sh BUILD_GB CLUSTERS_GB MAKE_PID
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. deploy/host/kernel.sh

readonly build_gb=$1 clusters_gb=$2 make_pid=$3

check_tools() {
    local needed version
    command -v apt-get >/dev/null || problem "no apt-get: building Dray needs Debian 12 or newer, or Ubuntu 24.04 or newer"
    ((EUID == 0)) || command -v sudo >/dev/null || problem "no sudo: containers need root, so install sudo, or run this as root"

    needed=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
    if ! version=$(cargo --version 2>/dev/null | awk '{ print $2 }'); then
        problem "the user $(id -un) has no working cargo: install Rust $needed or newer with rustup"
    elif ! is_at_least "$version" "$needed"; then
        problem "cargo $version is too old: install Rust $needed or newer with rustup"
    fi
}

free_mb() { df --block-size=1MB --output=avail "$1" | tail -n 1; }

# What an earlier build has written counts as free.
check_disk() {
    local free built=0
    free=$(free_mb .)
    if ((free < build_gb * 1000)) && [[ -d target ]]; then
        built=$(du --summarize --block-size=1MB target/ 2>/dev/null | cut -f 1) || true
    fi
    ((free + built >= build_gb * 1000)) ||
        problem "$PWD has $((free)) MB of free disk, and the build needs $((build_gb * 1000 - built)) MB"

    # The local clusters keep their images and volumes in /var/tmp. Volumes allocate their whole size.
    free=$(free_mb /var/tmp)
    ((free >= clusters_gb * 1000)) || problem "/var/tmp has $((free)) MB of free disk, and the clusters need $clusters_gb GB"
}

# The build outlasts sudo's timeout, and the user may have left by then.
keep_sudo_valid() {
    while ! timeout 30 tail --pid "$make_pid" --follow /dev/null; do sudo --non-interactive --validate || break; done
}

check_platform
has_btf || problem "the kernel has no BTF (CONFIG_DEBUG_INFO_BTF), so tasks cannot migrate"
[[ -n $(cgroup_layout) ]] || problem "no usable cgroup hierarchy: containers cannot start"
check_tools
check_disk
if ((problems > 0)); then
    say result "this machine is not supported; nothing was changed"
    exit 1
fi

if ((EUID != 0)); then
    say sudo "builds as $(id -un), and uses sudo to install packages and CRIU, and to run containers"
    sudo true
    keep_sudo_valid </dev/null &>/dev/null &
fi
