name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag matches Cargo.toml
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          [[ $GITHUB_REF_NAME == "v$version" ]] || { echo "::error::the tag is $GITHUB_REF_NAME, but Cargo.toml has $version"; exit 1; }
      - run: .github/in-debian.sh make dist
      - name: Collect the files, without the directories
        run: mkdir "$RUNNER_TEMP/dist" && find target/dist -maxdepth 1 -type f -exec cp -t "$RUNNER_TEMP/dist" {} +
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: ${{ runner.temp }}/dist
          if-no-files-found: error

  # A job of its own, so that no build script runs beside a token that can write.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --title "Dray ${GITHUB_REF_NAME#v}" --notes ''
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
