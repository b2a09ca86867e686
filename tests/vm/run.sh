#!/bin/bash
# Builds the images and the programs, for the kernel tier its tests, too, and runs the machines: `run.sh [kernel|cluster]`,
# both if neither is named. Further arguments go to `dray-vm run`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# Longer than this a tier may not take, whatever hangs; QEMU ends with the program that started it.
readonly limit=100m

tiers=(kernel cluster)
case ${1-} in kernel | cluster)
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
}

tests/vm/image/build.sh
for tier in "${tiers[@]}"; do
    if [[ $tier == kernel ]]; then
        # All of the workspace, as for the other tests: what is built for those is not built again.
        cargo build --locked --workspace --all-targets
        build_tests >target/vm/tests.json
        run=(target/debug/dray-vm run kernel --tests target/vm/tests.json)
    else
        # Three emulated machines are slow enough with optimized programs.
        cargo build --locked --release -p dray-scheduler -p dray-node-agent -p clusterctl -p dray-vm
        run=(target/release/dray-vm run cluster)
    fi
    timeout --foreground "$limit" "${run[@]}" --repository "$PWD" "$@"
done
