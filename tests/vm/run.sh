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

# The runtime's tests that depend most on the kernel, and all network, volume, checkpoint and Linux wrapper tests except the cost measurements.
build_tests() {
    local test='cargo test --locked --no-run --message-format=json'
    $test -p container-runtime --test=limits --test=lifecycle --test=migrate
    $test -p container-network --test=network
    $test -p container-volume --lib --test=volume
    $test -p container-checkpoint --lib --test='[!f]*' --test=files
    $test -p 'checkpoint-*' -p dray-linux --lib
    $test -p dray-e2e --test=e2e
    cargo build --locked --message-format=json -p dray-load
}

tests/vm/image/build.sh
for tier in "${tiers[@]}"; do
    if [[ $tier == kernel ]]; then
        # Build the whole workspace, as the other tests do, so that their build artifacts are reused.
        cargo build --locked --workspace --all-targets
        build_tests >target/vm/tests.json
        run=(target/debug/dray-vm run kernel --tests target/vm/tests.json)
    else
        # Three emulated machines are slow even with a release build.
        examples/images/build.sh debian python
        make dist
        cargo build --locked --release --workspace --bin dray-vm
        run=(target/release/dray-vm run "$tier")
    fi
    timeout --foreground "$limit" "${run[@]}" --repository "$PWD" "$@"
done
