#!/bin/bash
# Prepares a Debian or Ubuntu machine for building Dray and running it from the source tree. Idempotent.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
readonly here

# Runtime: networking and the firewall, the probes, backups, and tools to download and unpack CRIU from a newer Debian release.
readonly running_packages=(
    iproute2 busybox-static perl-base
    ca-certificates debian-archive-keyring debootstrap xz-utils zstd util-linux
    e2fsprogs nftables tini restic
)
# Build: Rust's linker, C dependencies and protobuf; the compiler of the BPF programs, and what libbpf needs.
# passt connects local clusters to the host; the tests use WireGuard.
readonly building_packages=(
    btrfs-progs
    gcc libc6-dev protobuf-compiler git
    clang libelf-dev zlib1g-dev make pkgconf
    passt wireguard-tools wireguard-go
)
readonly pipe_max_size=4194304
readonly minimum_rust=1.100

usage() {
    cat <<EOF
usage: ${0##*/} [--check | --packages]

Prepares this machine (Debian 12 or 13, or Ubuntu 24.04) for Dray, as root or through sudo:
  * installs missing packages: ${running_packages[*]} ${building_packages[*]}
  * installs at /opt/dray/criu/criu a CRIU that can dump and restore an open TCP connection on this kernel:
    the tested build in host/criu-packages.txt, or else, with a warning, the system's or a newer Debian release's
    (the host's package sources are not changed).
    DRAY_DEBIAN_MIRROR=URL replaces the Debian mirror, which is the host's, or else debootstrap's default.
    DRAY_CRIU_ARCHIVES="URL..." replaces the Debian archives that are asked for the tested build
  * raises fs.pipe-max-size to $pipe_max_size
  * reports missing kernel features and their effects

  --check     only report; change nothing
  --packages  only install the packages, which is enough to compile Dray
Exit status: 0 if all requirements are met, 1 if a PROBLEM was reported, 2 for a usage error.
EOF
}

. "$here/host/apt.sh"
. "$here/host/criu.sh"
. "$here/host/kernel.sh"

missing_packages() {
    local package status
    for package in "${packages[@]}"; do
        status=$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null) || status=absent
        [[ $status == installed ]] || echo "$package"
    done
}

ensure_packages() {
    local missing
    mapfile -t missing < <(missing_packages)
    if [[ ${#missing[@]} -eq 0 ]]; then
        say packages "all ${#packages[@]} installed"
        return
    fi
    say packages "installing ${missing[*]}"
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
    {
        apt-get -qq update && apt-get -qq --yes --no-install-recommends -o DPkg::Lock::Timeout=600 install "${missing[@]}"
    } >"$work/packages.log" 2>&1 || { tail -n 5 "$work/packages.log"; problem "failed to install ${missing[*]}"; }
}

check_packages() {
    local missing
    mapfile -t missing < <(missing_packages)
    if [[ ${#missing[@]} -eq 0 ]]; then
        say packages "all ${#packages[@]} installed"
    else
        problem "packages missing: ${missing[*]}"
    fi
}

check_rust() {
    local version
    if ! version=$(cargo --version 2>/dev/null | awk '{ print $2 }') || [[ -z $version ]]; then
        note "no cargo in PATH: building needs Rust $minimum_rust or newer; running does not"
    elif ! is_at_least "$version" "$minimum_rust"; then
        note "cargo $version is too old: building needs Rust $minimum_rust or newer; running does not"
    else
        say rust "$version"
    fi
}

# CRIU's lazy page server needs a 3.3 MB pipe.
ensure_pipe_size() {
    local size
    size=$(</proc/sys/fs/pipe-max-size)
    if ((size >= pipe_max_size)); then
        say sysctl "fs.pipe-max-size is $size"
    elif { echo "$pipe_max_size" >/proc/sys/fs/pipe-max-size; } 2>/dev/null; then
        mkdir -p /etc/sysctl.d
        echo "fs.pipe-max-size = $pipe_max_size" >/etc/sysctl.d/60-dray.conf
        say sysctl "raised fs.pipe-max-size from $size to $pipe_max_size (persisted in /etc/sysctl.d/60-dray.conf)"
    else
        note "fs.pipe-max-size is $size and cannot be raised here: CRIU's lazy pages do not work"
    fi
}

check_pipe_size() {
    local size
    size=$(</proc/sys/fs/pipe-max-size)
    if ((size >= pipe_max_size)); then
        say sysctl "fs.pipe-max-size is $size"
    else
        note "fs.pipe-max-size is $size, below $pipe_max_size: CRIU's lazy pages do not work"
    fi
}

check_machine() {
    local id version
    id=$(. /etc/os-release && echo "${ID-}")
    version=$(. /etc/os-release && echo "${VERSION_ID-}")
    say machine "$id $version, Linux $(uname -r), $(uname -m), $(nproc) CPUs"
    [[ "$id $version" =~ ^(debian 1[23]|ubuntu 24.04)$ ]] ||
        note "this script targets Debian 12 and 13, and Ubuntu 24.04; packages may differ on other systems"
}

# Runs all steps. $mode is "ensure" or "check".
run() {
    check_machine
    "${mode}_packages"
    if [[ $only_packages == yes ]]; then exit $((problems > 0)); fi

    check_rust
    "${mode}_pipe_size"
    check_kernel
    check_limits
    "${mode}_criu"
    if ((problems > 0)); then
        say result "$problems problem(s)"
        exit 1
    fi
    say result "ready for Dray"
}

mode=ensure
only_packages=no
for option; do
    case $option in
    --help | -h) usage && exit ;;
    --check) mode=check ;;
    --packages) only_packages=yes ;;
    *) usage >&2 && exit 2 ;;
    esac
done
check_platform
command -v apt-get >/dev/null || problem "no apt-get: this script needs Debian or Ubuntu"
((problems == 0)) || exit 1
# With a terminal as its input, sudo would put that into raw mode, and garble the compiler's output.
((EUID == 0)) || exec "$here/host/as-root.sh" "$here/setup-host.sh" "$@" </dev/null

packages=("${running_packages[@]}" "${building_packages[@]}")
work=$(mktemp -d /var/tmp/dray-setup.XXXXXX)
trap 'rm -rf "$work"' EXIT
run
