#!/bin/bash
# Builds once, runs every test of the workspace, and prints "N passed, N failed" as the last line.
# A table above that line shows each tier's duration and its time budget on two CPUs. Exceeding a budget is not a failure.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

log=$(mktemp "${TMPDIR:-/tmp}/dray-tests.XXXXXX")
trap 'rm -f "$log"' EXIT
status=0
table=$(printf '%-22s %7s %7s' tier minutes budget)

# row TIER MINUTES START: adds a table row with the tier's time budget and the time elapsed since START.
row() {
    local took=$((SECONDS - $3)) over=
    if ((took > $2 * 60)); then over=' over'; fi
    table+=$(printf '\n%-22s %4d:%02d %4d:00%s' "$1" $((took / 60)) $((took % 60)) "$2" "$over")
}

if cargo nextest --version >/dev/null 2>&1; then
    run() { cargo nextest run --locked --workspace --no-fail-fast -E "$1"; }
    # Summary [  12.3s] 99 tests run: 97 passed (1 slow), 1 failed, 1 timed out, 3 skipped
    counts='
        /Summary \[/ {
            for (i = 2; i <= NF; i++) {
                if ($i ~ /^passed/) passed += $(i - 1)
                if ($i ~ /^(failed|exec|timed)/) failed += $(i - 1)
            }
        }'
else
    run() { cargo test --locked --no-fail-fast "${@:2}"; }
    # test result: ok. 12 passed; 0 failed; 0 ignored; ...
    counts='/^test result:/ { passed += $4; failed += $6 }'
fi

# tier NAME MINUTES FILTER ARGUMENTS...: runs the tests that FILTER selects in nextest, or ARGUMENTS in `cargo test`.
tier() {
    local began=$SECONDS
    run "${@:3}" 2>&1 | tee -a "$log" || status=$?
    row "$1" "$2" "$began"
}

# The end-to-end tests run the binaries of this same build.
cargo build --locked --workspace --bins --tests
row building 7 0
tier 'unit and crate tests' 3 'not (package(dray-sim) or package(dray-e2e))' --workspace --exclude dray-sim --exclude dray-e2e
tier simulation 1 'package(dray-sim)' -p dray-sim
# Excludes the `make programs` tests, whose images take minutes to build.
# These tests wait for a good part of their time, so each pair of CPUs runs three.
threads=$(($(nproc) * 3 / 2))
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$threads}
tier 'end to end' 15 'package(dray-e2e)' -p dray-e2e --lib --bins --test e2e
row total 26 0

printf '\n%s\n' "$table"
sed 's/\x1b\[[0-9;]*m//g' "$log" | awk "$counts"' END { printf "%d passed, %d failed\n", passed, failed }'
exit "$status"
