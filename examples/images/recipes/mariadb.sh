# shellcheck shell=bash
# MariaDB with its clients, including mariadb-slap. The databases are initialized on first start.

packages_mariadb=(mariadb-server-core mariadb-client-core mariadb-client)

image_mariadb() {
    local layer=$1
    install_programs "$layer" usr/sbin/mariadbd usr/bin/{mariadb,mariadb-admin,mariadb-check,mariadb-slap,my_print_defaults,resolveip}
    install -D -m 755 "$packages/usr/bin/mariadb-install-db" "$layer/usr/bin/mariadb-install-db"
    mkdir -p "$layer/usr/share"
    cp -a "$packages/usr/share/mysql" "$layer/usr/share/mysql"
    cat >"$layer/usr/bin/start-mariadb" <<'EOF'
#!/bin/sh
set -e
if [ ! -d /data/db/mysql ]; then
    mariadb-install-db --no-defaults --basedir=/usr --datadir=/data/db --auth-root-authentication-method=normal --skip-test-db >/dev/null
fi
exec mariadbd --no-defaults --datadir=/data/db --socket=/tmp/mysql.sock --init-file=/etc/init.sql "$@"
EOF
    chmod 755 "$layer/usr/bin/start-mariadb"
    add_user "$layer" mysql /data
    # An init file has one statement per line.
    printf "CREATE USER IF NOT EXISTS root@'%%';\nGRANT ALL ON *.* TO root@'%%';\n" >"$layer/etc/init.sql"
    add_layer "$layer" data
    finish_image mariadb:10 '{"Entrypoint":["/usr/bin/start-mariadb"],"User":"999:999","Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],"WorkingDir":"/data","ExposedPorts":{"3306/tcp":{}}}' "$2"
}
