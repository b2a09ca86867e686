#!/bin/bash
# Installs the Debian packages for the commands that are missing, and starts none of their services.
# usage: install-tools.sh COMMAND[:PACKAGE]...
set -euo pipefail

missing=()
for tool in "$@"; do
    command -v "${tool%:*}" >/dev/null || missing+=("${tool#*:}")
done
((${#missing[@]})) || exit 0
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
DEBIAN_FRONTEND=noninteractive apt-get -qq --yes --no-install-recommends install "${missing[@]}" >/dev/null
