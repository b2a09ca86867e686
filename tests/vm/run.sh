#!/bin/bash
# Builds the VM images, the binaries and the kernel tier's tests, then runs the VM tests: `run.sh [kernel|cluster|reboot]`.
# Runs all tiers by default. Further arguments are passed to `dray-vm run`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# Timeout per tier, in case something hangs. QEMU exits with the process that started it.
readonly limit=100m

tiers=(kernel cluster reboot)
case ${1-} in kernel | cluster | reboot)
    tiers=("$1")
    shift
    ;;
esac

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

tests/vm/image/build.sh
# Under emulation, unoptimized daemons would take longer for a migration than the tests wait.
cargo build --locked --release --workspace --bin dray-vm --bin dray-scheduler --bin dray-node-agent --bin clusterctl
for tier in "${tiers[@]}"; do
    run=(target/release/dray-vm run "$tier")
    if [[ $tier == kernel ]]; then
        deploy/host/install-tools.sh jq
        build_tests >target/vm/tests.json
        run+=(--tests target/vm/tests.json)
    else
        examples/images/build.sh debian python identifiers
        make dist
    fi
    timeout --foreground "$limit" "${run[@]}" --repository "$PWD" "$@"
done
