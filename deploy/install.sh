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
  * prepares the machine: packages for running, a CRIU that works here (setup-host.sh --runtime)
  * programs into $bin_dir, units into $unit_dir, examples into $doc_dir
  * $config_dir for the configuration and keys
  * starts, or starts again with the new programs, what has a configuration in $config_dir; containers go on meanwhile

  --from DIR    take the programs from DIR (default: target/release of this repository)
  --no-setup    leave packages, CRIU and system settings alone
  --uninstall   stop the services and every container, remove programs and units; configuration and data stay
  --purge       remove configuration, keys, images and all data, too
EOT
}

# A running program can't be written to, but can be replaced.
install_programs() {
    local from=$1 program
    for program in "${programs[@]}"; do
        [[ -x $from/$program ]] || fail "$from has no $program: build it with \`cargo build --release\`, or say --from DIR"
    done
    for program in "${programs[@]}"; do
        install -m 755 "$from/$program" "$bin_dir/$program.new"
        mv "$bin_dir/$program.new" "$bin_dir/$program"
    done
    # Cluster API has a clusterctl, too.
    ln -sfn clusterctl "$bin_dir/dray"
    "$bin_dir/clusterctl" completion --man "$man_dir"
    say programs "$("$bin_dir/clusterctl" --version) in $bin_dir"
}

install_units() {
    local unit
    for unit in "${units[@]}"; do install -m 644 "$here/systemd/$unit" "$unit_dir/"; done
    install -D -m 644 "$here/systemd/dray-modules.conf" "$modules_file"
    # At boot systemd does the same. What isn't a module of this kernel is built in, or setup-host.sh says what it means.
    systemctl restart systemd-modules-load.service 2>/dev/null || true
    systemctl daemon-reload
    say units "${units[*]}"
}

install_directories() {
    # The scheduler's own user reads its configuration; keys are handed to it.
    install -d -m 755 "$config_dir"
    install -d -m 700 "$config_dir/scheduler" "$config_dir/node"
    install -d -m 755 "$doc_dir"
    install -m 644 "$here"/config/*.toml "$doc_dir/"
    [[ ! -e $here/../docs/install.md ]] || install -m 644 "$here/../docs/install.md" "$doc_dir/"
    # The scheduler's unit needs this file. While it is empty, the cluster refuses secrets.
    touch "$config_dir/scheduler/secrets.key"
    # Also a key that was copied here carelessly is for root only.
    find "$config_dir" \( -name key.pem -o -name secrets.key \) -exec chmod 600 {} +
    say directories "$config_dir for configuration and keys, examples in $doc_dir"
}

# Starts unit $1 if $2 exists, and at every boot from now on.
ensure_started() {
    local unit=$1 config=$2
    if [[ -e $config ]]; then
        systemctl enable --quiet "$unit"
        systemctl restart "$unit"
        say service "$unit is $(systemctl is-active "$unit")"
    else
        say service "$unit has no $config: write one and run ${0##*/} again if this machine is to have it"
    fi
}

install_all() {
    local from=$1 setup=$2
    [[ -d /run/systemd/system ]] || fail "systemd does not run here"
    [[ $setup == no ]] || "$here/setup-host.sh" --runtime || fail "the machine is not ready: see the PROBLEM lines above"
    install_programs "$from"
    install_directories
    install_units
    ensure_started dray-scheduler.service "$config_dir/scheduler.toml"
    ensure_started dray-node-agent.service "$config_dir/node-agent.toml"
}

# The agent goes first, so that nobody starts again what stopping dray-containers.service ends.
uninstall() {
    local purge=$1 unit
    systemctl disable --quiet --now dray-node-agent.service dray-scheduler.service 2>/dev/null || true
    systemctl stop dray-containers.service 2>/dev/null || true
    # What is left in the agent's cgroup are shims, whose containers have ended.
    systemctl kill --kill-whom=all --signal=KILL dray-node-agent.service 2>/dev/null || true
    for unit in "${units[@]}"; do rm -f "$unit_dir/$unit"; done
    rm -f "$modules_file" "$bin_dir/dray" "$man_dir"/clusterctl{,-*}.1 "${programs[@]/#/$bin_dir/}"
    rm -rf "$doc_dir"
    systemctl daemon-reload
    say removed "programs and units"
    [[ $purge == yes ]] || return 0
    unmount_below /run/dray
    rm -rf "$config_dir" /var/lib/dray /var/lib/dray-scheduler /var/lib/private/dray-scheduler /run/dray
    say removed "configuration, keys and data"
}

# Containers' mounts, the innermost first.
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
[[ $purge == no || $uninstall == yes ]] || fail "--purge goes with --uninstall" 2
if [[ $uninstall == yes ]]; then uninstall "$purge"; else install_all "$from" "$setup"; fi
