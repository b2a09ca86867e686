# `make test-all`, `make check-macos` and `make advisories`, in parts, because GitHub ends a job after six hours.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly-${{ github.ref }}

jobs:
  campaign:
    name: make ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        targets:
          - test-criu SLOW=1 # includes `make test`
          - test-api
          - test-upgrade
          - test-dist
          - programs
          - sim
          - soak
          - campaigns
          - fuzz
          - test-vm TIER=kernel
          - test-vm TIER=cluster DEBIAN=12
          - test-vm TIER=cluster DEBIAN=13
          - test-vm TIER=reboot
          - test-stock QUICK=1
          - check-macos
          - advisories
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # `make test-upgrade` builds an earlier commit.
          fetch-depth: 0
      - run: .github/in-debian.sh make ${{ matrix.targets }} DRAY_FULL_TESTS=1 PROPTEST_CASES=256
      - name: Keep the inputs that crashed a fuzz target
        if: failure() && matrix.targets == 'fuzz'
        uses: actions/upload-artifact@v6
        with:
          name: fuzz
          path: |
            target/fuzz/*/log
            target/fuzz/*/*-*
            !target/fuzz/build
