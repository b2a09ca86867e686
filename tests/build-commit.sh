#!/bin/bash
# Builds the daemons and clusterctl of a commit, unless they are cached, and prints their directory.
# usage: build-commit.sh COMMIT
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

commit=$(git rev-parse --quiet --verify "$1^{commit}") || {
    echo "this clone lacks the commit $1; run \`git fetch --unshallow\`, or set UPGRADE_FROM to another" >&2
    exit 1
}
dir=$PWD/target/commits/$commit

if [[ ! -d $dir/bin ]]; then
    # An interrupted build continues in $dir/build.
    mkdir -p "$dir/build/source" "$dir/build/bin"
    git archive "$commit" | tar --extract --directory "$dir/build/source"
    (cd "$dir/build/source" && cargo build --locked --target-dir ../target \
        --bin dray-scheduler --bin dray-node-agent --bin clusterctl >&2)

    cp "$dir"/build/target/debug/{dray-scheduler,dray-node-agent,clusterctl} "$dir/build/bin"
    mv "$dir/build/bin" "$dir/bin"
    rm -rf "$dir/build"
fi

echo "$dir/bin"
