until wget -q -O /dev/null http://site/; do sleep 0.2; done
ask() { printf 'GET %s HTTP/1.1\r\nHost: site\r\n\r\n' $1; }
(until [ -e /tmp/stop ]; do ask /; sleep 0.1; done; ask /status; sleep 9999) | nc site 80
