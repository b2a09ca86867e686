# Expects `ip`, `connections` and `each`.
n=0
while [ ! -e /tmp/stop ]; do
    redis-benchmark -h $ip -c $connections -n $each -q INCR load >/tmp/out 2>&1 || { cat /tmp/out; exit 1; }
    if grep -i error /tmp/out; then exit 1; fi
    n=$((n + each))
done
echo $n
