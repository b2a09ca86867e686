"""A web application on port 8000: pages, WebSocket echo and server-sent events. It exits at once on SIGTERM."""

import asyncio, base64, hashlib, os, signal


async def serve(reader, writer):
    try:
        while True:
            first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
            path, headers = first.split()[1], {k.lower(): v for k, v in (line.split(": ", 1) for line in lines)}
            await reader.readexactly(int(headers.get("content-length", 0)))
            if "upgrade" in headers:
                return await echo(headers["sec-websocket-key"], reader, writer)
            if path == "/events":
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: first\n\n")
                return await reader.read()
            await asyncio.sleep(0.002)
            body = f"{os.environ['NAME']} {path} {headers.get('x-forwarded-for')}".encode()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
    except (OSError, EOFError):
        pass
    finally:
        writer.close()


async def echo(key, reader, writer):
    accept = base64.b64encode(hashlib.sha1(key.encode() + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11").digest())
    writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n")
    writer.write(b"Sec-WebSocket-Accept: %s\r\n\r\n" % accept)
    while True:
        head = await reader.readexactly(6)
        data = await reader.readexactly(head[1] & 127)
        writer.write(bytes([0x81, len(data)]) + bytes(byte ^ head[2 + i % 4] for i, byte in enumerate(data)))


async def main():
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    await (await asyncio.start_server(serve, "0.0.0.0", 8000, backlog=1024)).serve_forever()


asyncio.run(main())
