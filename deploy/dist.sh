#!/bin/bash
# Builds the Debian packages and the tarball in target/dist, and checks the packages with lintian. Run by `make dist`.
# usage: dist.sh [CARGO_PROFILE]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/host/apt.sh
. deploy/host/criu.sh
. deploy/host/kernel.sh
umask 022

readonly profile=${1:-release-lto} dist=$PWD/target/dist
readonly built=target/${profile/#dev/debug} stage=$dist/stage
work=$(mktemp -d /var/tmp/dray-dist.XXXXXX)
trap 'rm -rf "$work"' EXIT

# Each package's files go into $stage/PACKAGE, laid out as below /usr.
stage_clusterctl() {
    local to=$stage/clusterctl name
    install -D -s "$built/clusterctl" "$to/bin/clusterctl"
    "$built/clusterctl" completion --man "$to/share/man/man1"
    gzip -9n "$to"/share/man/man1/*
    install -D -m 644 -t "$to/share/dray/console" target/share/dray/console/*
    # Kubernetes' Cluster API also has a clusterctl.
    ln -s clusterctl "$to/bin/dray"
    ln -s clusterctl.1.gz "$to/share/man/man1/dray.1.gz"
    for name in clusterctl dray; do
        "$built/clusterctl" completion bash | put "$to/share/bash-completion/completions/$name"
        "$built/clusterctl" completion fish | put "$to/share/fish/vendor_completions.d/$name.fish"
    done
    "$built/clusterctl" completion zsh | put "$to/share/zsh/vendor-completions/_clusterctl"
}

stage_dray() {
    local to=$stage/dray
    install -D -s -t "$to/bin" "$built"/dray-{scheduler,node-agent}
    install -D -m 644 -t "$to/lib/systemd/system" deploy/systemd/*.service
    put "$to/lib/modules-load.d/dray.conf" <deploy/systemd/dray-modules.conf
    put "$to/lib/systemd/networkd.conf.d/60-dray.conf" <deploy/systemd/dray-networkd.conf
    put "$to/lib/sysctl.d/60-dray.conf" <deploy/systemd/dray-sysctl.conf
    install -D -m 644 -t "$to/share/doc/dray" docs/*.md
    install -D -m 644 -t "$to/share/doc/dray/internals" docs/internals/*.md
    install -D -m 644 -t "$to/share/doc/dray/examples" deploy/config/*.toml
    install -D -m 644 -t "$to/share/doc/dray/examples/monitoring" deploy/monitoring/*
    install -D -m 644 -t "$to/share/man/man8" deploy/man/*.8
    gzip -9n "$to"/share/man/man8/*
}

# Takes the tested build of CRIU, or else another that works, with the libraries that it loads.
stage_criu() {
    local to=$stage/dray-criu origin from file
    for origin in tested "${criu_suites[@]}" ''; do
        [[ -n $origin ]] || { echo "no Debian release has a CRIU that works here" >&2 && return 1; }
        prepare_criu "$origin" && break
    done
    from=$work/$origin
    report_criu "$from/criu"

    put "$to/lib/dray/criu/packages.txt" <"$from/packages.txt"
    for file in "$from/criu" "$from/root/usr/sbin/criu" $(sed 's/ --library-path/ --list&/' "$from/criu" >"$from/list" &&
        sh "$from/list" | grep -o "$from/[^ ]*"); do
        install -D "$file" "$to/lib/dray/criu/${file#"$from"/}"
    done
    mv "$work/apt-$origin/archives" "$work/criu-debs"
}

put() { install -D -m 644 /dev/stdin "$1"; }

cargo build --locked --profile "$profile" --workspace --bin dray-scheduler --bin dray-node-agent --bin clusterctl
version=$("$built/clusterctl" --version | cut -d ' ' -f 2)
maintainer=$(sed -n 's/^authors = \["\([^"]*\)".*/\1/p' Cargo.toml)
rm -rf "$dist"
stage_clusterctl
stage_dray
stage_criu
deploy/third-party.py "$work/criu-debs" "$work/third-party"
put "$dist/dray-$version.cdx.json" <"$work/third-party/bom.json"
cat "$work"/third-party/*.txt | put "$dist/third-party.txt"
for package in clusterctl dray dray-criu; do
    gzip -9n <"$work/third-party/$package.txt" | put "$stage/$package/share/doc/$package/third-party.gz"
    overrides=deploy/debian/$package/lintian-overrides
    [[ ! -e $overrides ]] || put "$stage/$package/share/lintian/overrides/$package" <"$overrides"
    gzip -9n <<END | put "$stage/$package/share/doc/$package/changelog.gz"
$package ($version) unstable; urgency=medium

  * Release $version. CHANGELOG.md in the source lists the changes.

 -- $maintainer  $(git log -1 --format=%cD 2>/dev/null || date -R)
END
    case $package in
    clusterctl) selection=(-p clusterctl) ;;
    dray) selection=(-p dray-node-agent) ;;
    dray-criu) selection=(-p dray-node-agent --variant criu) ;;
    esac
    cargo deb --quiet --locked --no-build --no-strip "${selection[@]}" --output "$dist/" >/dev/null
done
# For the tarballs. cargo-deb has written the packages' own.
for package in clusterctl dray; do put "$stage/$package/share/doc/$package/copyright" <LICENSE; done
tar -czf "$dist/clusterctl-$version-linux-$(uname -m).tar.gz" --owner 0 --group 0 --exclude lintian \
    -C "$stage/clusterctl" bin share
tar -czf "$dist/dray-$version-linux-$(uname -m).tar.gz" --owner 0 --group 0 --exclude lintian \
    -C "$stage/clusterctl" bin share -C "$stage/dray" bin lib share -C "$stage/dray-criu" lib share
# cargo-deb's patterns must have put every file where it belongs.
for package in clusterctl dray dray-criu; do
    dpkg-deb --extract "$dist/${package}_"*.deb "$work/$package"
    [[ ! -d $work/$package/lib ]] || cp -r "$work/$package/lib" "$work/$package/usr"
    diff -r -x copyright "$stage/$package" "$work/$package/usr"
done
probe_criu "$work/dray-criu/usr/lib/dray/criu/criu"
lintian --allow-root --fail-on error,warning "$dist"/*.deb
rm -r "$stage"
