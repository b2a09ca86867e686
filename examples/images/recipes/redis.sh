# shellcheck shell=bash
# Redis with its own clients.

packages_redis=(redis-server redis-tools)

image_redis() {
    local layer=$1
    install_programs "$layer" usr/bin/redis-server usr/bin/redis-cli usr/bin/redis-benchmark
    mkdir -p "$layer/etc/redis"
    add_user "$layer" redis /data
    # No password, because this is an example on the cluster network. Persistence is off, so data that survives a
    # migration was migrated in memory.
    printf '%s\n' 'bind 0.0.0.0' 'protected-mode no' 'port 6379' 'dir /data' 'save ""' 'appendonly no' \
        >"$layer/etc/redis/redis.conf"
    add_layer "$layer" data
    finish_image redis:7 '{"Entrypoint":["/usr/bin/redis-server"],"Cmd":["/etc/redis/redis.conf"],"User":"999:999","Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],"WorkingDir":"/data","ExposedPorts":{"6379/tcp":{}},"StopSignal":"SIGTERM"}' "$2"
}
