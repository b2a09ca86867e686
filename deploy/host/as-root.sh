#!/bin/bash
# Runs a command as root. For a user, it goes through sudo, keeps the user's environment and Rust toolchain, and afterwards
# gives the user what root has written into the checkout and into cargo's cache.
# usage: as-root.sh COMMAND [ARGUMENT]...
set -euo pipefail

if ((EUID != 0)); then
    command -v sudo >/dev/null || { echo "$1 needs root: install sudo, or run this as root" >&2; exit 1; }
    export CARGO_HOME=${CARGO_HOME:-$HOME/.cargo} RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup}
    # sudo replaces PATH with its secure_path, even with --preserve-env.
    exec sudo --preserve-env --set-home env PATH="$PATH:/usr/sbin:/sbin" "$0" --from-sudo "$@"
fi
[[ $1 == --from-sudo ]] || exec "$@"
shift

give_back() {
    local dir
    for dir in "$(realpath "${0%/*}/../..")" "$CARGO_HOME" "${CARGO_TARGET_DIR-}"; do
        [[ -d $dir && $(stat -c %u "$dir") == "$SUDO_UID" ]] || continue
        find "$dir" -xdev -user root -exec chown --no-dereference "$SUDO_UID:$SUDO_GID" {} + || true
    done
}

trap give_back EXIT
# With SUDO_USER, the Makefile would return to the user. The others name directories in the user's home.
unset SUDO_USER "${!XDG_@}"
"$@"
