#!/bin/bash
# Runs the long tests in parts, each of which takes under an hour without its build. tests/README.md says what they are for.
# usage: parts.sh --all | --release | --list | PART...
#
# --all and --release leave out the parts that have passed on the same sources, so they continue an interrupted run.
# A failed part doesn't stop the others. Each part's output is also in target/test-parts/PART.log.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Each line has a part's name, and its arguments for make. The parts that are likeliest to fail come first.
readonly regular='
crates          test TIER=crates
end-to-end-1    test TIER=end-to-end PART=1/3
end-to-end-2    test TIER=end-to-end PART=2/3
end-to-end-3    test TIER=end-to-end PART=3/3
upgrade         test-upgrade
criu            test-criu
docs            lint-docs
programs        programs
sim             sim
soak            soak
campaigns-1     campaigns PART=1/3
campaigns-2     campaigns PART=2/3
campaigns-3     campaigns PART=3/3
vm-kernel-1     test-vm TIER=kernel PART=1/4
vm-kernel-2     test-vm TIER=kernel PART=2/4
vm-kernel-3     test-vm TIER=kernel PART=3/4
vm-kernel-4     test-vm TIER=kernel PART=4/4
vm-cluster-12   test-vm TIER=cluster DEBIAN=12
stock           test-stock QUICK=1'
readonly release='
api             test-api
dist            test-dist
fuzz            fuzz
vm-cluster-13   test-vm TIER=cluster DEBIAN=13
vm-reboot       test-vm TIER=reboot'
readonly results=target/test-parts

names_in() { awk 'NF { print $1 }' <<<"$1"; }
arguments_of() { awk -v name="$1" 'NF && $1 == name { $1 = ""; print }' <<<"$regular$release"; }

# Identifies the sources, with their uncommitted changes. Outside of Git, no two runs count as the same.
sources() {
    [[ -e .git ]] || { cat /proc/sys/kernel/random/uuid && return; }
    {
        git rev-parse 'HEAD^{tree}'
        git diff --binary HEAD
        git ls-files -z --others --exclude-standard | xargs -0r sha256sum
    } | sha256sum
}

has_passed() { [[ -e $results/$1.passed && $(<"$results/$1.passed") == "$tested" ]]; }

# Runs a part, with all repetitions of the tests that repeat.
run() {
    local arguments
    read -ra arguments < <(arguments_of "$1")
    rm -f "$results/$1.passed"
    echo "--- $1: make ${arguments[*]}"

    DRAY_FULL_TESTS=1 PROPTEST_CASES=256 make "${arguments[@]}" 2>&1 | tee "$results/$1.log" || return
    echo "$tested" >"$results/$1.passed"
}

case ${1-} in
--list) names_in "$regular" && exit ;;
--all) mapfile -t parts < <(names_in "$regular") ;;
--release) mapfile -t parts < <(names_in "$regular$release") ;;
*) parts=("${@-}") ;;
esac
for part in "${parts[@]}"; do
    [[ $(arguments_of "$part") ]] ||
        { echo "there is no part '$part'; there are: $(names_in "$regular$release" | paste -sd ' ')" >&2 && exit 2; }
done

mkdir -p "$results"
tested=$(sources)
summary=()
status=0
for part in "${parts[@]}"; do
    began=$SECONDS
    if [[ $1 == --* ]] && has_passed "$part"; then
        summary+=("$part" 'passed earlier')
    elif run "$part"; then
        summary+=("$part" "passed in $(((SECONDS - began) / 60)) min, with its build")
    else
        summary+=("$part" "FAILED; see $results/$part.log")
        status=1
    fi
done

echo
printf '%-15s %s\n' "${summary[@]}"
exit $status
