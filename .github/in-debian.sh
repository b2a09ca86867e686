#!/bin/bash
# Runs a command as root in a privileged Debian 12 container. The packages must link against Debian 12's libc, but
# GitHub's runners have Ubuntu.
# usage: in-debian.sh COMMAND [ARGUMENT]...
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
[[ ${RUNNER_ENVIRONMENT-} == github-hosted ]] || { echo "${0##*/} deletes software, so it runs only on GitHub's runners" >&2; exit 2; }

# A runner promises only 14 GB of free disk.
sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift /opt/hostedtoolcache
# Ubuntu restricts user namespaces. The other limits are for tests with many nodes, and the container shares them.
sudo sysctl -qw kernel.apparmor_restrict_unprivileged_userns=0 fs.inotify.max_user_instances=8192 \
    net.ipv4.neigh.default.gc_thresh2=32768 net.ipv4.neigh.default.gc_thresh3=65536
"$CONDA/bin/conda" create --quiet --yes --prefix "$RUNNER_TEMP/tools" --override-channels --channel conda-forge \
    micromamba cargo-nextest

# New loop devices appear only in the host's /dev. Docker's overlay can't hold another, so /tmp and /var/tmp are volumes.
# The host's init reaps the daemons that the tests leave to it.
rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
exec docker run --rm --privileged --pid host --cgroupns host --ulimit nofile=524288 --tmpfs /run:exec \
    --volume /dev:/dev --volume /tmp --volume /var/tmp --volume "$RUNNER_TEMP/tools:/opt/tools:ro" \
    --volume "$PWD:/src" --workdir /src --env CI "rust:$rust-bookworm" bash -euc '
        ln -s /opt/tools/bin/{micromamba,cargo-nextest} /usr/local/bin
        git config --global safe.directory /src
        rustup component add clippy rustfmt
        apt-get -qq update
        make packages
        exec "$@"' bash "$@"
