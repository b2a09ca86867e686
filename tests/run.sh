#!/bin/bash
# Runs the tests of the workspace, and prints "N passed, N failed, N skipped" as the last line. Above that line are
# the tests that couldn't run here, and a table of how long each tier took, and how busy the CPUs were meanwhile.
# usage: run.sh [--unit | --with-slow [crates | end-to-end K/N]]
#
# A test that can't run prints a line "skipped: REASON" to stderr, and returns.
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

# run TIER THREADS CRATES: runs the tests of the crates, and prefixes the command with $wrapper.
# skips TIER: prints "TEST: REASON" for each test of that run that has said that it was skipped.
partition=${3-}
if cargo nextest --version >/dev/null 2>&1; then
    run() {
        local filter
        filter=$(printf 'package(=%s) or ' $3)
        rm -f "target/nextest/$1/junit.xml"
        ${wrapper-} cargo nextest run --locked --workspace --no-fail-fast --profile "$1" ${partition:+--partition "slice:$partition"} \
            --test-threads "${NEXTEST_TEST_THREADS:-$2}" -E "${filter% or }" -- "${skipped[@]}"
    }
    skips() {
        awk -F '"' '/<testcase / { test = $2; failed = 0 }
            /<(failure|error)[ >]/ { failed = 1 }
            !failed && sub(/^( *<system-(out|err)>)?skipped: /, "") { print test ": " $0 }' "target/nextest/$1/junit.xml"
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
    [[ -z $partition ]] || { echo "a part of the end-to-end tests needs cargo-nextest" >&2; exit 2; }
    run() {
        # Leaves out the suites of `make programs` and `make test-upgrade`, as .config/nextest.toml does.
        local targets=()
        if [[ $3 == dray-e2e ]]; then targets=(--lib --bin dray-bench --bin dray-demo --test e2e); fi
        ${wrapper-} cargo test --locked --no-fail-fast $(printf -- '--package %s ' $3) "${targets[@]}" -- --show-output "${skipped[@]}"
    }
    skips() { awk '/^---- .* stdout ----$/ { test = $2 } sub(/^skipped: /, "") { print test ": " $0 }' "$logs/$1.log"; }
    # test result: ok. 12 passed; 0 failed; 0 ignored; ...
    counts='/^test result:/ { passed += $4; failed += $6 }'
fi

# Prints the clock ticks for which the CPUs have been busy, and all ticks.
ticks() { awk '/^cpu / { busy = $2 + $3 + $4 + $7 + $8; printf "%.0f %.0f\n", busy, busy + $5 + $6 + $9 }' /proc/stat; }

# tier NAME THREADS CRATES: runs the tests, and records their output and a row of the table.
tier() {
    local began=$SECONDS before after took
    read -ra before < <(ticks)
    run "$@" 2>&1 | tee "$logs/$1.log" || touch "$logs/failed"
    skips "$1" >"$logs/$1.skips" || touch "$logs/failed"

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
if [[ ${2-} == end-to-end ]]; then
    tier end-to-end $((cpus * 2)) dray-e2e
else
    wrapper='setpriv --bounding-set -all,+dac_override' tier unit $(((cpus + 1) / 2)) "$unit" >/dev/null | {
        tier system $((cpus * 3 / 2)) "$system"
        [[ ${2-} == crates ]] || tier end-to-end $((cpus * 2)) dray-e2e
    }
    cat "$logs/unit.log"
fi

echo
sed 's/^/SKIPPED /' "$logs"/*.skips
printf '%-12s %7s %10s\n' tier minutes 'CPUs busy'
cat "$logs/table"
# The test runners count a test that has skipped itself as passed.
cat "$logs"/*.log | sed 's/\x1b\[[0-9;]*m//g' | awk -v skipped="$(cat "$logs"/*.skips | wc -l)" "$counts"'
    END { printf "%d passed, %d failed, %d skipped\n", passed - skipped, failed, skipped }'
[[ ! -e $logs/failed ]]
