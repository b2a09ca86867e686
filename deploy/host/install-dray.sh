# shellcheck shell=sh
# Upgrades those of Dray's packages that are installed and not on hold, and no package that they don't need.
# Compiled into the node agent, as the default of `maintenance.install_command`.
set -e

packages=$(dpkg --get-selections dray dray-criu clusterctl 2>/dev/null | awk '$2 == "install" { print $1 }')
[ -n "$packages" ] || exit 0

apt-get update --error-on=any
# shellcheck disable=SC2086 # One argument for each package.
DEBIAN_FRONTEND=noninteractive apt-get install --yes --only-upgrade --no-remove \
    -o DPkg::Lock::Timeout=300 -o Dpkg::Options::=--force-confold $packages
