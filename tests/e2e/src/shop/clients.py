"""Holds WebSockets and sends HTTPS requests until standard input is closed, and never retries. Prints JSON.

usage: ADDRESS HOST CA_PEM WEBSOCKETS WORKERS MINIMUM_REQUESTS
"""

import asyncio, json, resource, ssl, sys, time

TIMEOUT_S = 120

address, host, ca, websockets, workers, minimum = *sys.argv[1:4], *map(int, sys.argv[4:])
tls, stop = ssl.create_default_context(cadata=ca), asyncio.Event()
result = {"requests": 0, "messages": 0, "failures": [], "longest_ms": 0}
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))


def connect():
    return asyncio.open_connection(address, 443, ssl=tls, server_hostname=host, ssl_handshake_timeout=TIMEOUT_S)


async def timed(kind, exchange):
    started = time.monotonic()
    try:
        await asyncio.wait_for(exchange, TIMEOUT_S)
        result[kind] += 1
        return True
    except Exception as error:
        result["failures"].append(f"{kind}: {error!r}")
    finally:
        result["longest_ms"] = max(result["longest_ms"], int((time.monotonic() - started) * 1000))


async def open_websocket():
    reader, writer = await connect()
    writer.write(f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n".encode())
    writer.write(b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n")
    assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
    return reader, writer


async def hold(sockets):
    """Uses the WebSockets in turn, and each one last time after the stop."""

    async def exchange(reader, writer):
        word = b"%09d" % result["messages"]
        writer.write(b"\x81\x89\0\0\0\0" + word)
        assert await reader.readexactly(11) == b"\x81\x09" + word

    is_last = False
    while sockets and not is_last:
        is_last = stop.is_set()
        for socket in list(sockets):
            if not await timed("messages", exchange(*socket)):
                sockets.remove(socket)
            await asyncio.sleep(0 if stop.is_set() else 0.005)


async def request(keeps_alive):
    """A proxy repeats a GET that has failed, but no POST."""
    held = []

    async def exchange():
        reader, writer = held.pop() if held else await connect()
        writer.write(f"POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: 5\r\n\r\norder".encode())
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        assert b" 200 " in head, head[:30]
        await reader.readexactly(int(head.split(b"content-length: ")[1].split()[0]))
        held.append((reader, writer)) if keeps_alive else writer.close()

    while (not stop.is_set() or result["requests"] < minimum) and len(result["failures"]) < 20:
        await timed("requests", exchange())
        await asyncio.sleep(0.02 if result["requests"] >= minimum or not keeps_alive else 0)


async def main():
    sockets = [await open_websocket() for _ in range(websockets)]
    print("ready")
    asyncio.get_running_loop().add_reader(sys.stdin, lambda: (stop.set(), asyncio.get_running_loop().remove_reader(sys.stdin)))
    await asyncio.gather(stop.wait(), hold(sockets), *(request(i % 4 > 0) for i in range(workers)))
    print(json.dumps(result))


asyncio.run(main())
