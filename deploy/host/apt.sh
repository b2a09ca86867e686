# shellcheck shell=bash
# Downloads Debian packages without touching the host's package sources, lists or cache: all state is in one
# directory with its own apt configuration. Sourced by setup-host.sh and examples/images/build.sh.

readonly debian_keyring=/usr/share/keyrings/debian-archive-keyring.gpg

# Prints the URL of a Debian mirror: $DRAY_DEBIAN_MIRROR, else the one in the host's apt sources, else debootstrap's default.
debian_mirror() {
    local mirror=${DRAY_DEBIAN_MIRROR:-$(host_mirror)}
    echo "${mirror:-$(sed -n 's/^DEF_MIRROR="\(.*\)"$/\1/p' /usr/sbin/debootstrap 2>/dev/null)}"
}

# Only HTTP counts, because debootstrap can't read the lists of mirrors that Debian's cloud images have.
host_mirror() {
    apt-get indextargets 'Created-By: Packages' --format '$(ORIGIN) $(CODENAME) $(REPO_URI)' |
        awk '$1 == "Debian" && $2 !~ /-/ && $3 ~ /^http/ && !found { print $3; found = 1 }'
}

# Writes an apt configuration for suite $2 into $1. Only the network settings are copied from the host's.
write_apt_config() {
    local dir=$1 suite=$2 mirror
    mirror=$(debian_mirror)
    [[ -n $mirror ]] || { echo "no Debian mirror found: install debootstrap, or set DRAY_DEBIAN_MIRROR" >&2; return 1; }
    [[ -r $debian_keyring ]] || { echo "no $debian_keyring: install debian-archive-keyring" >&2; return 1; }
    mkdir -p "$dir"/{lists,archives}/partial "$dir/empty"
    : >"$dir/status"
    {
        apt-config dump Acquire | grep -v '^Acquire::IndexTargets'
        printf 'Dir::State "%s";\nDir::State::lists "%s/lists";\nDir::State::status "%s/status";\n' \
            "$dir" "$dir" "$dir"
        printf 'Dir::Cache "%s";\nDir::Cache::archives "%s/archives";\n' "$dir" "$dir"
        printf 'Dir::Etc::sourcelist "%s/archive.sources";\nDir::Etc::sourceparts "%s/empty";\n' "$dir" "$dir"
        printf 'Dir::Etc::parts "%s/empty";\nDir::Etc::preferencesparts "%s/empty";\n' "$dir" "$dir"
        printf 'APT::Sandbox::User "root";\nAcquire::Languages "none";\n'
    } >"$dir/apt.conf"
    printf 'Types: deb\nURIs: %s\nSuites: %s\nComponents: main\nSigned-By: %s\n' \
        "$mirror" "$suite" "$debian_keyring" >"$dir/archive.sources"
}

# Downloads packages $3... of suite $2 and their dependencies into $1/archives. The dpkg status file is empty,
# so apt downloads every dependency, including libc.
fetch_packages() {
    local dir=$1 suite=$2
    shift 2
    write_apt_config "$dir" "$suite" || return
    (
        export APT_CONFIG=$dir/apt.conf DEBIAN_FRONTEND=noninteractive
        apt-get -qq update && apt-get -qq --no-install-recommends --download-only --yes install "$@"
    ) >"$dir/apt.log" 2>&1 || { tail -n 2 "$dir/apt.log" >&2; return 1; }
}
