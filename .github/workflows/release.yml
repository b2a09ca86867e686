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
      - run: .github/in-debian.sh make check advisories test-dist
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: target/dist
          if-no-files-found: error

  # A job of its own, so that no build script runs beside the signing key or a token that can write.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - run: sudo deploy/host/install-tools.sh apt-ftparchive:apt-utils
      - name: Sign the repository and the checksums
        run: |
          [[ $DRAY_SIGNING_KEY && $SECRET_KEY ]] || { echo "::error::no signing key is set; see Releases in CONTRIBUTING.md"; exit 1; }
          gpg --batch --import <<<"$SECRET_KEY"
          deploy/repository.sh dist
        env:
          DRAY_REPOSITORY_URL: ${{ vars.DRAY_REPOSITORY_URL }}
          DRAY_SIGNING_KEY: ${{ vars.DRAY_SIGNING_KEY }}
          SECRET_KEY: ${{ secrets.DRAY_SECRET_KEY }}
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --title "Dray ${GITHUB_REF_NAME#v}" --notes ''
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
