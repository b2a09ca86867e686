# Expects `ip` and `pause_seconds`.
cli="redis-cli -h $ip"
until [ -e /tmp/stop ]; do
    $cli BGSAVE | grep -q started || echo 'BGSAVE was refused' >&2
    while $cli INFO persistence | grep -q rdb_bgsave_in_progress:1; do sleep 0.2; done
    $cli INFO persistence | grep rdb_last_bgsave_status:err >&2
    sleep $pause_seconds
done
