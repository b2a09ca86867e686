"""A tenant's HTTP clients. Usage: COMMAND ADDRESS CA TOKEN [ARGUMENT...]"""

import collections
import http.client
import json
import random
import re
import socket
import ssl
import sys
import threading
import time

command, address, ca, token, *arguments = sys.argv[1:]
tls = ssl.create_default_context(cafile=ca)


def connect(server=address):
    return http.client.HTTPSConnection(server, context=tls, timeout=60)


def send(verb, path, body=None, connection=None):
    connection = connection or connect()
    connection.request(verb, path, body and json.dumps(body), {"Authorization": f"Bearer {token}"})
    return connection


def workload(spec=None, **container):
    container = {"image": "busybox:1", "command": ["sleep", "9999"], **container}
    template = {"containers": [container], "terminationGracePeriod": "0s"}
    return {"spec": {"replicas": 0, "template": template, **(spec or {})}}


def run_until_stopped():
    print("ready")
    sys.stdin.read()


def stall(path):
    """Opens sixteen streams, and reads only their headers."""
    responses = [send("GET", path).getresponse() for _ in range(16)]
    assert all(response.status == 200 for response in responses)
    time.sleep(3)
    run_until_stopped()


def unread(path, requests, authorization):
    """Sends HTTP/2 requests that leave no window for a response, and prints how many the server takes on."""

    def frame(kind, flags, stream, data):
        return len(data).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + data

    def literal(name, value):
        return bytes([0, len(name)]) + name.encode() + bytes([len(value)]) + value.encode()

    headers, settings, status_200 = 1, 4, b"\x88"
    request = b"\x82\x87" + literal(":path", path) + literal(":authority", "dray")
    if authorization == "token":
        request += literal("authorization", f"Bearer {token}")

    tls.set_alpn_protocols(["h2"])
    server = tls.wrap_socket(socket.create_connection(address.split(":")), server_hostname="dray")
    server.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(settings, 0, 0, b"\0\4\0\0\0\0"))

    frames, responses = server.makefile("rb"), 0
    try:
        for i in range(int(requests)):
            server.sendall(frame(headers, 5, 2 * i + 1, request))
            while (head := frames.read(9)) and head[3] != headers:
                frames.read(int.from_bytes(head[:3], "big"))
            responses += frames.read(int.from_bytes(head[:3], "big")).startswith(status_200)
    except OSError:
        pass
    print(responses)


def sweep(openapi, names):
    """Calls every route but that of a task's output, and prints the responses."""
    names = json.loads(names)
    for path, verbs in json.load(open(openapi))["paths"].items():
        if not path.startswith("/v1/") or path.endswith(":logs"):
            continue
        urls = {re.sub(r"{\w+}", name, path) for name in names.get(re.split("[/:]", path)[2], ["1"])}
        for verb, url in ((verb, url) for verb in verbs for url in urls):
            response = send(verb.upper(), url + "?timeout=10ms" * url.endswith(":wait")).getresponse()
            print(response.status, verb, url)
            while (line := response.readline()) and b'"synced"' not in line:
                print(line)


def random_call():
    name = f"w{random.randrange(100)}.team"
    path = f"/v1/workloads/{name}"
    size = random.choice([1, 1, 10, 10, 100, 1000, 3000, 30_000])
    first_port = random.randrange(1, 30_000)
    text = f"{random.random():0100}"

    match random.randrange(12):
        case 0:
            return "PUT", path, workload(env=[{"name": f"V{i}", "value": text} for i in range(size)])
        case 1:
            return "PUT", path, workload(ports=[{"port": i + 1, "name": f"p{i:062}"} for i in range(size)])
        case 2:
            return "PUT", path, workload(ports=[{"port": i + 1, "publish": first_port + i} for i in range(size)])
        case 3:
            return "PUT", path, workload({"ingress": [{"host": f"h{i}.{name}.test", "port": 80} for i in range(size)]})
        case 4:
            return "PUT", f"/v1/secrets/{name}", {"data": {"key": text * 2 * size}}
        case 5:
            return "POST", f"{path}:scale?replicas={random.choice([0, 1, size])}", None
        case 6 | 7:
            return "POST", f"{path}:{random.choice(['restart', 'undo'])}", None
        case 8:
            return "DELETE", random.choice([path, f"/v1/secrets/{name}"]), None
        case 9:
            return "POST", f"/v1/tasks/{name.replace('.', '-0.')}:migrate", None
        case _:
            return "GET", f"/v1/{random.choice(['workloads', 'events', 'tasks'])}", None


def flood(*servers):
    """Makes random valid and oversized calls as fast as the schedulers answer, and prints the statuses' counts."""
    statuses = collections.Counter()

    def call_forever(server):
        connection = connect(server)
        while True:
            try:
                response = send(*random_call(), connection).getresponse()
                response.read()
                statuses[response.status] += 1
            except (OSError, http.client.HTTPException):
                connection.close()
                time.sleep(0.1)

    for server in servers * 4:
        threading.Thread(target=call_forever, args=[server], daemon=True).start()
    run_until_stopped()
    print(json.dumps(dict(statuses)))


globals()[command](*arguments)
