#!/bin/bash
# Tests the files of `make dist`: signs a copy with a throwaway key, installs and upgrades from that repository, and checks
# what must be refused. Run by `make test-dist`, as root.
#
# The packages go into an overlay of / that is in memory, in a private mount namespace. It has its own empty /run, so no
# service starts. The next release is these packages with a higher version.
# usage: dist.sh [DIRECTORY]
set -euo pipefail
export LC_ALL=C DEBIAN_FRONTEND=noninteractive
top=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
readonly packages=(clusterctl dray dray-criu)

main() {
    check_files
    make_root
    install_dependencies
    make_releases
    check_manual_verification

    publish unsigned
    refused 'an unsigned repository' 'is not signed' update
    publish first
    succeeds 'the index' update
    succeeds 'an installation' apt_get install dray
    check_installed "$version"

    publish forged
    refused 'the signature of another key' 'NO_PUBKEY|Missing key' update
    apt_get upgrade >/dev/null
    check_installed "$version"
    publish next
    sed -i 's/^Origin: Dray/Origin: Else/' "$root/srv/dray/InRelease"
    refused 'a changed index' 'BADSIG|manipulated|[Bb]ad signature' update
    publish next
    succeeds 'the next index' update
    printf X | dd of="$root/srv/dray/dray.deb" conv=notrunc status=none
    refused 'a changed package' 'Hash Sum mismatch' apt_get upgrade

    publish next
    succeeds 'an upgrade' apt_get upgrade
    check_installed "$version+next"

    publish first
    local older=("${debs[@]/#/\/srv\/dray\/}")
    refused 'a downgrade with apt' 'refusing to downgrade dray from' apt_get install --allow-downgrades "${older[@]}"
    refused 'a downgrade with dpkg' 'refusing to downgrade dray from' inside dpkg --install "${older[@]}"
    succeeds 'a downgrade on request' inside env DRAY_ALLOW_DOWNGRADE=1 dpkg --install "${older[@]}"
    check_installed "$version"

    publish next
    succeeds "the agent's install command" inside sh -c "$(cat "$top/deploy/host/install-dray.sh")"
    check_installed "$version+next"
}

check_files() {
    local name
    (cd "$dist" && sha256sum --quiet --check SHA256SUMS)
    tar -xzf "$dist"/clusterctl-*.tar.gz -C "$work"
    # Debian writes a prerelease with a tilde.
    [[ $("$work/bin/clusterctl" --version) == *" ${version/\~/-}"* ]] || fail "the client's tarball has another version"
    for name in raft libbpf zstd preact criu libc6; do
        grep -q "\"name\": \"$name\"" "$dist"/dray-*.cdx.json || fail "the bill of materials lacks $name"
        grep -q "^$name " "$dist/third-party.txt" || fail "the notices lack $name"
    done
    echo "ok: checksums, the client's tarball, the bill of materials and the notices"
}

make_root() {
    local device
    mkdir "$work"/{upper,overlay} "$root"
    mount -t overlay root -o "lowerdir=/,upperdir=$work/upper,workdir=$work/overlay" "$root"
    [[ -x $root/usr/bin/dpkg && -e $root/var/lib/dpkg/status ]] || fail "/usr and /var must be on the root file system"
    mount -t proc -o ro proc "$root/proc"
    mount -t tmpfs -o mode=755 run "$root/run"
    mount -t tmpfs -o mode=755 dev "$root/dev"
    for device in null zero random urandom; do cp -a "/dev/$device" "$root/dev"; done
    ln -s /proc/self/fd "$root/dev/fd"
    mkdir -p "$root/run/lock" "$root/etc/apt/keyrings" "$root/srv"
    printf '#!/bin/sh\nexit 101\n' >"$work/policy-rc.d"
    install "$work/policy-rc.d" "$root/usr/sbin"
    inside dpkg --purge "${packages[@]}" &>/dev/null
}

# The only step with a network, and only if this machine lacks a dependency. Afterwards, apt knows no other repository.
install_dependencies() {
    local deb wanted
    wanted=$(for deb in "${debs[@]}"; do dpkg-deb --field "$dist/$deb" Depends; done |
        tr , '\n' | grep -Ev '^ *(clusterctl|dray-criu|$)' | paste -sd ,)
    if ! dpkg-checkbuilddeps -I -d "$wanted" /dev/null 2>/dev/null; then
        cp --remove-destination /etc/{resolv.conf,hosts} "$root/etc"
        chroot "$root" apt-get -qq update
        succeeds "Debian's packages" chroot "$root" apt-get --yes --no-install-recommends satisfy "$wanted"
    fi
    rm -rf "$root"/etc/apt/sources.list{,.d/*} "$root"/etc/apt/apt.conf.d/* "$root"/var/lib/apt/lists/*
    # Container images exclude the documentation.
    rm -f "$root"/etc/dpkg/dpkg.cfg.d/*
}

make_releases() {
    local name deb
    export GNUPGHOME=$work/gnupg
    mkdir -m 700 "$GNUPGHOME"
    for name in trusted stranger; do
        gpg --quiet --batch --passphrase '' --quick-generate-key "$name" ed25519 sign 1d 2>/dev/null
    done

    mkdir "$work"/{first,next}
    for deb in "${debs[@]}"; do
        name=${deb%%_*}
        cp "$dist/$deb" "$work/first"
        dpkg-deb --raw-extract "$dist/$deb" "$work/$name"
        sed -i 's/^Version: .*/&+next/' "$work/$name/DEBIAN/control"
        dpkg-deb -Znone --build "$work/$name" "$work/next/$name.deb" >/dev/null
    done
    cp -rl "$work/first" "$work/unsigned"
    cp -rl "$work/next" "$work/forged"

    index unsigned ''
    index first trusted
    index forged stranger
    index next trusted
    cp "$work/first/dray.sources" "$root/etc/apt/sources.list.d"
}

# Runs the commands of docs/packages.md, and gives apt the key that they extract.
check_manual_verification() {
    local extract verify
    extract="fingerprint=$(gpg --with-colons --list-keys trusted | awk -F: '/^fpr/ { print $10 }')
        $(sed -n '/^    keys=/,/^$/p' "$top/docs/packages.md")"
    verify="$(sed -n '/^    verify() {/,/^    }/p' "$top/docs/packages.md"); verify ./*.deb"

    refused "a stranger's dray.asc" 'nothing exported' as_user forged "$extract"
    mkdir "$work/both"
    cat "$work"/{forged,first}/dray.asc >"$work/both/dray.asc"
    succeeds 'the extraction of the key' as_user both "$extract"
    cp "$work/dray.gpg" "$root/etc/apt/keyrings"

    succeeds 'a check by hand' as_user first "$verify"
    refused "a stranger's SHA256SUMS" 'No public key' as_user forged "$verify"
    cp -rl "$work/first" "$work/tampered"
    echo forged >"$work/tampered/unlisted.deb"
    refused 'an unlisted package' 'unlisted.deb is NOT signed' as_user tampered "$verify"
    mv "$work/tampered/unlisted.deb" "$work/tampered/${debs[0]}"
    refused 'a replaced package' 'is NOT signed' as_user tampered "$verify"
}

as_user() { (cd "$work/$1" && HOME=$work TMPDIR=$work sh -c "$2"); }

# With `copy:`, apt downloads the files as from a server. With `file:`, it would use them in place.
index() {
    DRAY_SIGNING_KEY=$2 DRAY_REPOSITORY_URL=copy:/srv/dray succeeds "the repository '$1'" "$top/deploy/repository.sh" "$work/$1"
}

publish() { rm -rf "$root/srv/dray" && cp -r "$work/$1" "$root/srv/dray"; }
inside() { unshare --net chroot "$root" env PATH=/usr/sbin:/usr/bin:/sbin:/bin "$@"; }
apt_get() { inside apt-get --yes --no-install-recommends -o Dpkg::Use-Pty=0 "$@"; }
update() { apt_get update --error-on=any; }

check_installed() {
    local name
    for name in "${packages[@]}"; do
        [[ $(inside dpkg-query --show --showformat '${Status} ${Version}' "$name") == "install ok installed $1" ]] ||
            fail "$name $1 isn't installed"
        [[ -s $root/usr/share/doc/$name/third-party.gz ]] || fail "$name has no notices"
    done
    for name in clusterctl dray-scheduler dray-node-agent /usr/lib/dray/criu/criu; do
        inside "$name" --version >/dev/null || fail "$name doesn't run"
    done
}

succeeds() {
    "${@:2}" &>"$work/log" || { cat "$work/log" >&2 && fail "$1 failed"; }
    echo "ok: $1"
}

# Checks that command $3... fails with a message that matches $2, and changes no package.
refused() {
    local before
    before=$(installed_state)
    if "${@:3}" &>"$work/log"; then cat "$work/log" >&2 && fail "$1 was accepted"; fi
    grep -Eq "$2" "$work/log" || { cat "$work/log" >&2 && fail "$1 was refused for another reason"; }
    diff <(echo "$before") <(installed_state) >&2 || fail "$1 changed the packages"
    echo "ok: $1 is refused"
}

# The packages' versions and states, and their files. dpkg replaces a file by a new inode.
installed_state() {
    inside dpkg-query --show --showformat '${Package} ${Status} ${Version}\n' "${packages[@]}" 2>&1 || true
    find "$work/upper/usr" ! -type d -printf '%p %i %s %T@\n' | sort
}

fail() { echo "failed: $*" >&2 && exit 1; }

if [[ ${1-} != --inside ]]; then
    ((EUID == 0)) || fail "this test mounts an overlay, so it needs root"
    work=$(mktemp -d /var/tmp/dray-dist-test.XXXXXX)
    trap 'rmdir "$work"' EXIT
    # The mounts and gpg's agent end with the namespaces.
    unshare --mount --pid --fork --kill-child --mount-proc "$top/tests/dist.sh" --inside "${1:-$top/target/dist}" "$work"
    exit
fi

readonly dist=$2 work=$3 root=$3/root
mount -t tmpfs -o mode=755 work "$work"
mapfile -t debs < <(find "$dist" -maxdepth 1 -name '*.deb' -printf '%f\n' | sort)
((${#debs[@]} == ${#packages[@]})) || fail "$dist must have ${#packages[@]} packages; run \`make dist\`"
version=$(dpkg-deb --field "$dist/${debs[0]}" Version)
main
