import json, os, socket, subprocess, sys, time
os.chdir(sys.argv[1])
json.dump({"pebble": {"listenAddress": ":14000", "managementListenAddress": ":15000", "certificate": "pebble.crt", "privateKey": "pebble.key",
    "httpPort": 80, "tlsPort": 443, "domainBlocklist": ["blocked.test"]}}, open("pebble.json", "w"))
options = dict(stdout=open("pebble.log", "w"), stderr=subprocess.STDOUT, env=dict(os.environ, PEBBLE_VA_NOSLEEP="1", PEBBLE_WFE_NONCEREJECT="0"))
servers = [subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *line.split()], **options) for line in (
    "pebble-challtestsrv -defaultIPv4 10.77.0.150 -defaultIPv6= -http01= -https01= -tlsalpn01=", "pebble -config pebble.json -dnsserver 127.0.0.1:8053")]
while servers[1].poll() is None and socket.socket().connect_ex(("127.0.0.1", 15000)): time.sleep(0.1)
print("ready"); sys.stdin.read()
for server in servers: server.kill(); server.wait()
