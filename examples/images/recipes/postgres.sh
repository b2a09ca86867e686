# shellcheck shell=bash
# PostgreSQL with psql and pgbench. The databases are initialized on first start.

packages_postgres=(postgresql-15 tzdata)

image_postgres() {
    local layer=$1
    install_trees "$layer" usr/lib/postgresql/15/bin usr/lib/postgresql/15/lib usr/share/postgresql/15
    # Remove JIT support, which would pull in all of LLVM.
    rm -rf "$layer"/usr/lib/postgresql/15/lib/{bitcode,llvmjit*} "$layer"/usr/lib/*/lib{LLVM,z3}*
    mkdir -p "$layer"/usr/{bin,share/zoneinfo}
    cp -a "$packages/usr/share/zoneinfo/UTC" "$packages/usr/share/zoneinfo/Etc" "$layer/usr/share/zoneinfo/"
    cat >"$layer/usr/bin/start-postgres" <<'EOF'
#!/bin/sh
set -e
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb --auth=trust --locale=C --encoding=UTF8 --data-checksums --no-instructions
    echo "host all all 0.0.0.0/0 trust" >>"$PGDATA/pg_hba.conf"
fi
exec postgres -c listen_addresses=* -c unix_socket_directories=/tmp "$@"
EOF
    chmod 755 "$layer/usr/bin/start-postgres"
    add_user "$layer" postgres /data
    add_layer "$layer" data
    finish_image postgres:15 '{"Entrypoint":["/usr/bin/start-postgres"],"User":"999:999","Env":["PATH=/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin:/sbin:/bin","PGDATA=/data/db"],"WorkingDir":"/data","ExposedPorts":{"5432/tcp":{}},"StopSignal":"SIGINT"}' "$2"
}
