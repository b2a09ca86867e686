#!/bin/bash
# Builds the VM images, the binaries and the kernel tier's tests, then runs the VM tests.
# usage: run.sh [kernel | cluster | reboot] [--debian 12 | --debian 13] [ARGUMENT]...
#
# Runs all tiers by default, each on all its releases of Debian. Further arguments are passed to `dray-vm run`.
# $PROFILE is the cargo profile of the packages, as for `make dist`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# Timeout per tier, in case something hangs. The kernel tier needs 150 minutes on a slow machine without KVM. QEMU exits with the
# process that started it.
readonly limit=240m

# Each tier, with each release of Debian that it runs on.
readonly all_runs=(kernel/12 cluster/12 cluster/13 reboot/12)

tier='' debian=''
case ${1-} in kernel | cluster | reboot)
    tier=$1
    shift
    ;;
esac
if [[ ${1-} == --debian ]]; then
    debian=${2:?--debian needs a release: 12 or 13}
    shift 2
fi
mapfile -t runs < <(printf '%s\n' "${all_runs[@]}" | grep -x "${tier:-.*}/${debian:-.*}")
((${#runs[@]})) || { echo "no such tier on Debian $debian; there are: ${all_runs[*]}" >&2; exit 2; }

# The kernel tier's test binaries, as PACKAGE/TARGET: the runtime's tests that depend most on the kernel, and all network,
# BPF, volume, checkpoint and Linux wrapper tests except the cost measurements.
readonly kernel_tests='dray-runtime/(limits|lifecycle|migrate)|dray-network/network|dray-services/services|dray-e2e/e2e|'\
'dray-volume/(dray_)?volume|dray-migration/([^f].*|files)|'\
'dray-(bpf|criu|files|fixups|inspect|linux|memory|prerestore|process)/dray_.*'
# The packages whose programs those tests start.
readonly kernel_programs='dray-(e2e|load|migration|network|runtime|volume)/.*'

# Builds the whole workspace, as `make test` does, and prints cargo's messages about the kernel tier's binaries. Building
# single packages would compile their dependencies again, with other features.
build_tests() {
    cargo build --locked --workspace --bins --tests --message-format=json-render-diagnostics |
        jq -c --arg tests "$kernel_tests" --arg programs "$kernel_programs" 'select(.executable)
            | (if .profile.test then $tests else $programs end) as $wanted
            | select(.package_id + "/" + .target.name | sub("@[^/]*"; "") | test("#(\($wanted))$"))'
}

tests/vm/image/build.sh "${runs[@]#*/}"
# Under emulation, unoptimized daemons would take longer for a migration than the tests wait.
cargo build --locked --release --workspace --bin dray-vm --bin dray-scheduler --bin dray-node-agent --bin clusterctl
has_packages=no
for name in "${runs[@]}"; do
    tier=${name%/*} debian=${name#*/}
    run=(target/release/dray-vm run "$tier" --debian "$debian")
    if [[ $tier == kernel ]]; then
        deploy/host/install-tools.sh jq
        build_tests >target/vm/tests.json
        run+=(--tests target/vm/tests.json)
    elif [[ $has_packages == no ]]; then
        examples/images/build.sh debian python identifiers
        make dist
        has_packages=yes
    fi
    echo "vm: tier $tier on Debian $debian"
    timeout --foreground "$limit" "${run[@]}" --repository "$PWD" "$@"
done
