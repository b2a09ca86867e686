# shellcheck shell=bash
# Installs the tested build of CRIU, or else another that passes a self-test on this kernel. Sourced by setup-host.sh,
# doctor.sh and dist.sh.
#
# The result is $criu_prefix/criu: a symlink to the system's CRIU, or a launcher that runs the unpacked CRIU with
# its own dynamic linker, because it needs a newer libc than Debian 12 has. Beside the launcher, packages.txt lists the
# packages that were unpacked.

readonly criu_prefix=${DRAY_CRIU_PREFIX:-/opt/dray/criu}
readonly criu_suites=(sid)
readonly criu_packages=${BASH_SOURCE[0]%/*}/criu-packages.txt
# Mirrors drop a package once it is superseded. This is Debian's archive on the day of criu-packages.txt.
readonly criu_snapshot=https://snapshot.debian.org/archive/debian/20261030T120000Z

# Tests the CRIU at $1. If it does not work on this host, prints the reason on one line and fails.
probe_criu() {
    local reason version
    version=$(criu_version "$1")
    is_at_least "$version" 4.2 || { echo "Dray needs CRIU 4.2 or newer"; return 1; }
    # `clusterctl doctor` unpacks these scripts into /var/tmp, which may be mounted with noexec.
    if ! reason=$(bash "${BASH_SOURCE[0]%/*}/probe-criu.sh" "$1" 2>&1); then
        tr '\n' ' ' <<<"$reason" | cut -c -240
        return 1
    fi
}

criu_version() { "$1" --version 2>/dev/null | awk '/^Version/ { print $2 }'; }

checksums_in() { awk '!/^#/ { print $1 }' "$1" 2>/dev/null | sort; }

# Succeeds if the CRIU at $1 was unpacked from exactly the tested packages.
is_tested_criu() { [[ $(checksums_in "${1%/*}/packages.txt") == "$(checksums_in "$criu_packages")" ]]; }

# Reports that the CRIU at $1 works.
report_criu() {
    say criu "$(criu_version "$1") at $1 dumps and restores an open TCP connection"
    is_tested_criu "$1" ||
        note "warning: this is not the tested build of CRIU. If its images have unknown fields, nothing can migrate (docs/packages.md)"
}

# Prints the path of the system's CRIU, if one is installed outside $criu_prefix.
system_criu() { PATH=/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin type -P criu; }

# Downloads the tested packages into $1, each from the first archive that has it with the right checksum.
fetch_tested_criu() {
    local dir=$1 archives archive checksum path
    archives=${DRAY_CRIU_ARCHIVES:-$(debian_mirror) $criu_snapshot}
    mkdir -p "$dir"

    while read -r checksum path; do
        for archive in $archives; do
            /usr/lib/apt/apt-helper -o APT::Sandbox::User=root download-file \
                "${archive%/}/${path//+/%2b}" "$dir/${path##*/}" "SHA256:$checksum" </dev/null &>/dev/null && continue 2
        done
        echo "failed to download ${path##*/} with the right checksum"
        return 1
    done < <(grep -v '^#' "$criu_packages")
}

# Unpacks CRIU and its libraries into $work/$1. $1 is `tested` or a Debian suite.
unpack_criu() {
    local origin=$1 dir=$work/$1 deb
    if [[ $origin == tested ]]; then
        fetch_tested_criu "$work/apt-$origin/archives" || return
    else
        fetch_packages "$work/apt-$origin" "$origin" criu || return
    fi

    mkdir -p "$dir/root"
    echo "# SHA-256, Debian package, version, source package, source version" >"$dir/packages.txt"
    for deb in "$work/apt-$origin/archives"/*.deb; do
        dpkg-deb --fsys-tarfile "$deb" | tar -x -C "$dir/root" --exclude='./usr/share/*' --exclude='*/gconv/*' || return
        printf '%.64s ' "$(sha256sum <"$deb")"
        dpkg-deb --show --showformat '${Package} ${Version} ${source:Package} ${source:Version}\n' "$deb"
    done >>"$dir/packages.txt"
    write_launcher "$dir"
}

# Like unpack_criu, but also tests the result, and reports a failure.
prepare_criu() {
    local origin=$1 reason
    reason=$(unpack_criu "$origin" 2>&1 && probe_criu "$work/$origin/criu") && return
    say criu "cannot use the $origin build: $reason"
    return 1
}

# The launcher is relocatable, execs CRIU (no intermediate process), and keeps inherited file descriptors, which
# `criu swrk FD` needs. Unlike LD_LIBRARY_PATH, --library-path is not inherited by CRIU's child processes.
write_launcher() {
    local dir=$1 linker libraries
    linker=$(cd "$dir" && find root/ -path '*/ld-linux*.so.*' \( -type f -o -type l \) | sort | head -n 1)
    libraries=$(cd "$dir" && dirname "$(find root/ -name libc.so.6 | head -n 1)")
    [[ -n $linker && -x $dir/root/usr/sbin/criu ]] || { echo "CRIU or the dynamic linker is missing from the packages"; return 1; }
    cat >"$dir/criu" <<EOF
#!/bin/sh
# Written by Dray's setup-host.sh: starts this directory's CRIU with its own libraries.
d=\${0%/*}
exec "\$d/$linker" --library-path "\$d/$libraries" "\$d/root/usr/sbin/criu" "\$@"
EOF
    chmod 755 "$dir/criu"
}

# Moves directory $1 to $criu_prefix. A previous installation is deleted only afterwards.
install_criu() {
    local new=$1
    chmod 755 "$new"
    mkdir -p "$(dirname "$criu_prefix")"
    if [[ -e $criu_prefix ]]; then mv "$criu_prefix" "$work/old-criu"; fi
    mv "$new" "$criu_prefix"
}

try_system_criu() {
    local criu reason
    criu=$(system_criu) || { say criu "not installed on the system"; return 1; }
    if reason=$(probe_criu "$criu"); then
        mkdir "$work/system" && ln -s "$criu" "$work/system/criu"
        install_criu "$work/system"
    else
        say criu "system version $(criu_version "$criu") does not work here: $reason"
        return 1
    fi
}

try_installed_criu() {
    local reason
    [[ -x $criu_prefix/criu ]] || return
    reason=$(probe_criu "$criu_prefix/criu") && return
    say criu "$criu_prefix/criu no longer works: $reason"
    return 1
}

# Installs the first of the builds $@ that works.
try_debian_criu() {
    local origin
    for origin; do prepare_criu "$origin" && install_criu "$work/$origin" && return; done
    return 1
}

# Ensures that $criu_prefix/criu works. Tries the tested build, the existing installation, the system's CRIU, then each suite.
ensure_criu() {
    if { is_tested_criu "$criu_prefix/criu" && try_installed_criu; } || try_debian_criu tested ||
        try_installed_criu || try_system_criu || try_debian_criu "${criu_suites[@]}"; then
        report_criu "$criu_prefix/criu"
    else
        problem "found no CRIU that works here: containers run, but cannot be migrated or checkpointed"
    fi
}

# Reports whether a working CRIU is installed. Changes nothing.
check_criu() {
    local criu reason
    for criu in {/usr,/usr/local}/lib/dray/criu/criu "$criu_prefix/criu" "$(system_criu || true)"; do
        [[ -x $criu ]] || continue
        if reason=$(probe_criu "$criu"); then
            report_criu "$criu"
            return
        fi
        say criu "$criu does not work here: $reason"
    done
    problem "no working CRIU, so nothing can be migrated: install the package dray-criu, or run setup-host.sh"
}
