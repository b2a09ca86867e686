#!/bin/bash
# Usage: run.sh MINUTES [TARGET...]
# Fuzzes each target for MINUTES. The corpus, the log and any crashing input are kept in target/fuzz/TARGET.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

minutes=$1
shift
out=$PWD/target/fuzz

# The parsers are safe Rust, so no sanitizer is needed, and therefore no nightly toolchain.
CARGO_PROFILE_DEV_OPT_LEVEL=1 cargo fuzz build --fuzz-dir tests/fuzz --features libfuzzer --target-dir "$out/build" \
    --dev --sanitizer none --codegen-units 16

# The targets unpack hostile archives as root. They see the machine read-only, except for a tmpfs and their own directory.
sandboxed() {
    unshare --mount --net bash -euc '
        mount --bind "$0" "$0"
        findmnt --list --noheadings --output TARGET | grep -vxF "$0" | xargs -d "\n" -n 1 mount -o remount,bind,ro
        mount -t tmpfs -o size=256m,nodev tmpfs /dev/shm
        cd "$0"
        TMPDIR=/dev/shm exec "$@"' "$@"
}

status=0
for target in ${*:-$(basename -s .rs tests/fuzz/fuzz_targets/*)}; do
    mkdir -p "$out/$target/corpus"
    if DRAY_FUZZ_SEEDS=corpus sandboxed "$out/$target" "$out"/build/*/debug/"$target" corpus \
        -max_total_time=$((minutes * 60)) -timeout=20 -max_len=16384 -use_value_profile=1 </dev/null >"$out/$target/log" 2>&1; then
        echo "$target: $(tail -n 1 "$out/$target/log")"
    else
        tail -n 30 "$out/$target/log"
        echo "$target: FAILED; the input is in target/fuzz/$target"
        status=1
    fi
done
exit "$status"
