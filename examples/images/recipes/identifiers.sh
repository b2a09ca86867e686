# shellcheck shell=bash
# Programs that identify files by device and inode number: Firebird, runit, GNU tar and tail, and Python with SQLite.

packages_identifiers=(python3.11 firebird3.0-server firebird3.0-utils runit tar coreutils)

image_identifiers() {
    local layer=$1 libraries=usr/lib/x86_64-linux-gnu
    install_programs "$layer" usr/bin/{python3.11,isql-fb,gfix,runsv,runsvdir,tar,tail} usr/sbin/firebird \
        "$libraries"/{libicui18n.so.72,libib_util.so}
    install_trees "$layer" usr/lib/python3.11 "$libraries/firebird" etc/firebird usr/share/firebird
    ln -s python3.11 "$layer/usr/bin/python3"
    mkdir -p "$layer"/{var/lib/firebird/3.0/system,var/log/firebird,run/firebird3.0}
    add_layer "$layer"
    finish_image identifiers:1 '{"Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin","PYTHONUNBUFFERED=1"]}' "$2"
}
