#!/bin/bash
# Installs Dray on this machine as systemd services, or removes it. Idempotent; configuration and data are never replaced.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
readonly here

readonly programs=(dray-scheduler dray-node-agent clusterctl)
readonly units=(dray-scheduler.service dray-node-agent.service dray-containers.service)
readonly bin_dir=/usr/local/bin unit_dir=/etc/systemd/system config_dir=/etc/dray
readonly man_dir=/usr/local/share/man/man1 doc_dir=/usr/local/share/doc/dray modules_file=/etc/modules-load.d/dray.conf

say() { printf '%-11s %s\n' "$1:" "$2"; }
fail() {
    echo "${0##*/}: $1" >&2
    exit "${2-1}"
}

usage() {
    cat <<EOT
usage: ${0##*/} [--from DIR] [--no-setup]
       ${0##*/} --uninstall [--purge]

Installs Dray on this machine (Debian 12 or newer with systemd, as root):
  * installs the runtime packages and a CRIU that works on this kernel (setup-host.sh --runtime)
  * installs binaries in $bin_dir, units in $unit_dir and examples in $doc_dir
  * creates $config_dir for configuration and keys
  * starts or restarts each service that has a configuration file in $config_dir; containers keep running

  --from DIR    install the binaries from DIR (default: target/release of this repository)
  --no-setup    do not change packages, CRIU or system settings
  --uninstall   stop the services and all containers, and remove binaries and units; keep configuration and data
  --purge       with --uninstall, also remove configuration, keys, images and all data
EOT
}

# Installs by renaming, because a running binary can be replaced but not overwritten.
install_programs() {
    local from=$1 program
    for program in "${programs[@]}"; do
        [[ -x $from/$program ]] || fail "$program not found in $from: build it with \`cargo build --release\`, or pass --from DIR"
    done
    for program in "${programs[@]}"; do
        install -m 755 "$from/$program" "$bin_dir/$program.new"
        mv "$bin_dir/$program.new" "$bin_dir/$program"
    done
    # Install the alias `dray`, because Kubernetes' Cluster API also has a clusterctl.
    ln -sfn clusterctl "$bin_dir/dray"
    "$bin_dir/clusterctl" completion --man "$man_dir"
    say binaries "$("$bin_dir/clusterctl" --version) in $bin_dir"
}

install_units() {
    local unit
    for unit in "${units[@]}"; do install -m 644 "$here/systemd/$unit" "$unit_dir/"; done
    install -D -m 644 "$here/systemd/dray-modules.conf" "$modules_file"
    # Load the modules now, as systemd does at boot. One that fails to load is built in, or setup-host.sh reports the effect.
    systemctl restart systemd-modules-load.service 2>/dev/null || true
    systemctl daemon-reload
    say units "${units[*]}"
}

install_directories() {
    # The scheduler's unprivileged user must be able to read its configuration. systemd passes it the keys.
    install -d -m 755 "$config_dir"
    install -d -m 700 "$config_dir/scheduler" "$config_dir/node"
    install -d -m 755 "$doc_dir"
    install -m 644 "$here"/config/*.toml "$doc_dir/"
    [[ ! -e $here/../docs/install.md ]] || install -m 644 "$here/../docs/install.md" "$doc_dir/"
    # The scheduler's unit needs this file. While it is empty, the cluster refuses secrets.
    touch "$config_dir/scheduler/secrets.key"
    # Restrict keys to root, even if they were copied here with looser permissions.
    find "$config_dir" \( -name key.pem -o -name secrets.key \) -exec chmod 600 {} +
    say directories "$config_dir for configuration and keys, examples in $doc_dir"
}

# Enables and restarts unit $1 if its configuration file $2 exists.
ensure_started() {
    local unit=$1 config=$2
    if [[ -e $config ]]; then
        systemctl enable --quiet "$unit"
        systemctl restart "$unit"
        say service "$unit is $(systemctl is-active "$unit")"
    else
        say service "$unit not started: to run it on this machine, create $config and rerun ${0##*/}"
    fi
}

install_all() {
    local from=$1 setup=$2
    [[ -d /run/systemd/system ]] || fail "systemd is not running"
    [[ $setup == no ]] || "$here/setup-host.sh" --runtime || fail "the machine is not ready: see the PROBLEM lines above"
    install_programs "$from"
    install_directories
    install_units
    ensure_started dray-scheduler.service "$config_dir/scheduler.toml"
    ensure_started dray-node-agent.service "$config_dir/node-agent.toml"
}

# Stops the agent first, so that it does not restart the containers that stop with dray-containers.service.
uninstall() {
    local purge=$1 unit
    systemctl disable --quiet --now dray-node-agent.service dray-scheduler.service 2>/dev/null || true
    systemctl stop dray-containers.service 2>/dev/null || true
    # Only the shims of stopped containers remain in the agent's cgroup.
    systemctl kill --kill-whom=all --signal=KILL dray-node-agent.service 2>/dev/null || true
    for unit in "${units[@]}"; do rm -f "$unit_dir/$unit"; done
    rm -f "$modules_file" "$bin_dir/dray" "$man_dir"/clusterctl{,-*}.1 "${programs[@]/#/$bin_dir/}"
    rm -rf "$doc_dir"
    systemctl daemon-reload
    say removed "binaries and units"
    [[ $purge == yes ]] || return 0
    unmount_below /run/dray
    rm -rf "$config_dir" /var/lib/dray /var/lib/dray-scheduler /var/lib/private/dray-scheduler /run/dray
    say removed "configuration, keys and data"
}

# Unmounts the container mounts below $1, innermost first.
unmount_below() {
    local mount
    awk -v top="$1/" 'index($5, top) == 1 { print $5 }' /proc/self/mountinfo | sort -r |
        while read -r mount; do umount -l "$mount"; done
}

from=$here/../target/release setup=yes uninstall=no purge=no
while (($# > 0)); do
    case $1 in
    --help | -h) usage && exit ;;
    --from) from=${2-} && shift ;;
    --no-setup) setup=no ;;
    --uninstall) uninstall=yes ;;
    --purge) purge=yes ;;
    *) usage >&2 && exit 2 ;;
    esac
    shift
done
[[ $EUID -eq 0 ]] || fail "must run as root" 2
[[ $purge == no || $uninstall == yes ]] || fail "--purge requires --uninstall" 2
if [[ $uninstall == yes ]]; then uninstall "$purge"; else install_all "$from" "$setup"; fi
