"""Writes to Redis and fetches a page until stdin closes. Prints their outages, and the writes that were lost."""
import json, socket, ssl, sys, threading, time

database, ingress = sys.argv[1:]
key, acknowledged, outages = time.time_ns(), set(), {"database": [], "https": []}
done, tls = threading.Event(), ssl._create_unverified_context()


def redis(command):
    with socket.create_connection((database, 6379), 1) as link:
        link.sendall(f"{command}\r\nQUIT\r\n".encode())
        return link.makefile().read().split()


def write():
    value = str(time.time_ns())
    assert ":1" in redis(f"SADD {key} {value}")
    acknowledged.add(value)


def fetch():
    with tls.wrap_socket(socket.create_connection((ingress, 443), 1), server_hostname="shop.localhost") as link:
        link.sendall(b"GET / HTTP/1.0\r\nHost: shop.localhost\r\n\r\n")
        assert b" 200 " in link.recv(20)


def repeat(name, request):
    last, has_failed = time.time(), False
    while has_failed or not done.is_set():
        try:
            request()
            if has_failed:
                outages[name].append([last, time.time()])
            last, has_failed = time.time(), False
        except (OSError, AssertionError):
            has_failed = True
        time.sleep(0.2)


threads = [threading.Thread(target=repeat, args=job, daemon=True) for job in [("database", write), ("https", fetch)]]
for thread in threads:
    thread.start()
print("ready")
sys.stdin.read()
done.set()
for thread in threads:
    thread.join(15)
    assert not thread.is_alive(), "a service is still down"
print(json.dumps({**outages, "writes": len(acknowledged), "lost": len(acknowledged - set(redis(f"SMEMBERS {key}")))}))
