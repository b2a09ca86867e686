# Expects `log` and `flags`.
rm -f $log*
pgbench $flags -n -j 2 -T 7200 -l --log-prefix=$log >/tmp/said 2>&1 & p=$!
while [ ! -e /tmp/stop ] && kill -0 $p 2>/dev/null; do sleep 0.2; done
kill -ALRM $p; wait $p; code=$?; cat /tmp/said; exit $code
