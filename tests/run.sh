#!/bin/bash
# Runs the tests of the workspace, and prints "N passed, N failed" as the last line. A table above that line shows
# how long each tier took, and how busy the CPUs were meanwhile.
# usage: run.sh [--unit | --with-slow]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# The unit tier is every crate that depends on none of these: the kernel's wrappers, the scheduler daemon, whose socket
# admits only root, and restic. A full run takes root's capabilities from that tier, so a test that needs them fails.
crates() { cargo tree --locked --workspace --prefix none "$@" | awk '/^(dray-|clusterctl)/ { print $1 }' | sort -u; }
privileged=$(crates --invert dray-linux --invert dray-bpf --invert dray-scheduler --invert dray-backup)
unit=$(crates --depth 0 | grep -vxF "$privileged")
system=$(grep -vx dray-e2e <<<"$privileged")

# Arguments for the test binaries.
skipped=()
if [[ ${1-} != --with-slow ]]; then
    mapfile -t skipped < <(awk '/^[a-z]/ { print "--skip"; print $1 }' tests/slow.txt)
fi

if [[ ${1-} == --unit ]]; then
    # Builds only these crates, because the others need clang and libelf.
    exec cargo test --locked --no-fail-fast $(printf -- '--package %s ' $unit) -- "${skipped[@]}"
fi

logs=$(mktemp -d "${TMPDIR:-/tmp}/dray-tests.XXXXXX")
trap 'rm -rf "$logs"' EXIT

# run THREADS CRATES: runs the tests of the crates, and prefixes the command with $wrapper.
if cargo nextest --version >/dev/null 2>&1; then
    run() {
        local filter
        filter=$(printf 'package(=%s) or ' $2)
        ${wrapper-} cargo nextest run --locked --workspace --no-fail-fast \
            --test-threads "${NEXTEST_TEST_THREADS:-$1}" -E "${filter% or }" -- "${skipped[@]}"
    }
    # Summary [  12.3s] 99 tests run: 97 passed (1 slow), 1 failed, 1 timed out, 3 skipped
    counts='
        /Summary \[/ {
            for (i = 2; i <= NF; i++) {
                if ($i ~ /^passed/) passed += $(i - 1)
                if ($i ~ /^(failed|exec|timed)/) failed += $(i - 1)
            }
        }'
else
    run() {
        # Leaves out the suites of `make programs` and `make test-upgrade`, as .config/nextest.toml does.
        local targets=()
        if [[ $2 == dray-e2e ]]; then targets=(--lib --bin dray-bench --bin dray-demo --test e2e); fi
        ${wrapper-} cargo test --locked --no-fail-fast $(printf -- '--package %s ' $2) "${targets[@]}" -- "${skipped[@]}"
    }
    # test result: ok. 12 passed; 0 failed; 0 ignored; ...
    counts='/^test result:/ { passed += $4; failed += $6 }'
fi

# Prints the clock ticks for which the CPUs have been busy, and all ticks.
ticks() { awk '/^cpu / { busy = $2 + $3 + $4 + $7 + $8; printf "%.0f %.0f\n", busy, busy + $5 + $6 + $9 }' /proc/stat; }

# tier NAME THREADS CRATES: runs the tests, and records their output and a row of the table.
tier() {
    local began=$SECONDS before after took
    read -ra before < <(ticks)
    run "$2" "$3" 2>&1 | tee "$logs/$1.log" || touch "$logs/failed"

    read -ra after < <(ticks)
    took=$((SECONDS - began))
    printf '%-12s %4d:%02d %8d %%\n' "$1" $((took / 60)) $((took % 60)) \
        $((100 * (after[0] - before[0]) / (after[1] - before[1] + 1))) >>"$logs/table"
}

# The end-to-end tests run the binaries of this same build.
cargo build --locked --workspace --bins --tests

# The unit tier only computes, and the others wait for much of their time, so it runs beside them. Those two take
# turns: an end-to-end test would take the mounts of a system test for its own leaks.
# The pipe carries nothing. Unlike `&`, it lets Ctrl-C end both sides.
cpus=$(nproc)
wrapper='setpriv --bounding-set -all,+dac_override' tier unit $(((cpus + 1) / 2)) "$unit" >/dev/null | {
    tier system $((cpus * 3 / 2)) "$system"
    tier end-to-end $((cpus * 2)) dray-e2e
}
cat "$logs/unit.log"

printf '\n%-12s %7s %10s\n' tier minutes 'CPUs busy'
cat "$logs/table"
cat "$logs"/*.log | sed 's/\x1b\[[0-9;]*m//g' | awk "$counts"' END { printf "%d passed, %d failed\n", passed, failed }'
[[ ! -e $logs/failed ]]
