# The parts of `make test-all`, side by side, and `make check-macos` and `make advisories`.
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
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      targets: ${{ steps.list.outputs.targets }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        run: |
          targets=$(tests/parts.sh --list | jq --raw-input --null-input --compact-output \
            '[inputs | "test-all PARTS=\(.)"] + ["check-macos", "advisories"]')
          echo "targets=$targets" >>"$GITHUB_OUTPUT"

  part:
    name: make ${{ matrix.targets }}
    needs: list
    runs-on: ubuntu-24.04
    # A part takes under an hour, but its builds can take as long.
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        targets: ${{ fromJSON(needs.list.outputs.targets) }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # `make test-upgrade` builds an earlier commit.
          fetch-depth: 0
      - run: .github/in-debian.sh make ${{ matrix.targets }}
