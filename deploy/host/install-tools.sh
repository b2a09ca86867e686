#!/bin/bash
# Installs the Debian packages for the commands that are missing, and starts none of their services.
# usage: install-tools.sh COMMAND[:PACKAGE]...
set -euo pipefail

missing=()
for tool in "$@"; do
    command -v "${tool%:*}" >/dev/null || missing+=("${tool#*:}")
done
((${#missing[@]})) || exit 0
# With a terminal as its input, sudo would put that into raw mode, and garble the compiler's output.
((EUID == 0)) || exec "${0%/*}/as-root.sh" "$0" "$@" </dev/null
echo "installing: ${missing[*]}"

# Debian's packages start and enable their services. A runtime mask prevents the start, and ends at the next boot.
units=()
if [[ -d /run/systemd/system ]]; then
    for package in "${missing[@]}"; do
        case $package in
        docker-registry) units+=(docker-registry.service) ;;
        openssh-server) units+=(ssh.service ssh.socket) ;;
        prometheus) units+=(prometheus.service) ;;
        etcd-server) units+=(etcd.service) ;;
        docker.io) units+=(docker.service docker.socket) ;;
        esac
    done
fi
if ((${#units[@]})); then
    systemctl --quiet mask --runtime "${units[@]}"
    trap 'systemctl --quiet unmask --runtime "${units[@]}"; systemctl --quiet disable --now "${units[@]}"' EXIT
fi

# A new machine may have no package lists yet, or be installing its updates. Ubuntu's needrestart would restart services.
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
install=(apt-get -qq --yes --no-install-recommends -o DPkg::Lock::Timeout=600 install "${missing[@]}")
"${install[@]}" &>/dev/null || { apt-get -qq update && "${install[@]}" >/dev/null; }
