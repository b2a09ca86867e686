# The test replaces the words between at signs.
cd $DRAY_LOCAL_DIR; export DRAY_CONFIG=$PWD/config.yaml no_proxy='*'; cp admin/ca.pem .
@SETUP@
clusterctl token create alice -o context | clusterctl context import prod -
alice() { timeout 60 clusterctl --context prod "$@"; }
alice apply -f - <<'END'
@MANIFEST@
END
alice get tasks; alice describe task/ticker-0; alice top tasks; alice top containers; alice cluster status
alice migrate ticker-0 --wait; alice get events -A; alice get tasks -n default || echo denied=$?
python -c "import dray; print('python sees', [one.metadata.name for one in dray.connect('prod').list('task')])"
alice logs -f ticker-0 >logs & logs=$!
alice exec ticker-0 -- sh -c 'echo open; sleep 600' >exec & exec=$!
timeout 30 sh -c 'until [ -s logs ] && [ -s exec ]; do sleep 0.1; done'
# Nobody reads this command's output, and it doesn't read its input. The pause fills all buffers.
mkfifo unread; exec 3<>unread
timeout -k 1 90 clusterctl --context prod exec -i ticker-0 -- yes </dev/zero >&3 & blocked=$!
timeout 30 sh -c 'until clusterctl exec -n shop ticker-0 -- pidof yes; do sleep 0.2; done' && sleep 2
@REVOCATION@
timeout 30 sh -c 'until clusterctl exec -n shop ticker-0 -- sh -c "! pidof yes"; do sleep 0.2; done' && echo blocked=killed
kill $blocked || true; wait $blocked || true
wait $logs || echo logs=$?; wait $exec || echo exec=$?
