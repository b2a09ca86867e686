# Connections that differ in one option each. The migration's verification compares them all.
# Left out are those that CRIU gets: SO_PEEK_OFF, the bound device, and IP_OPTIONS.
SKIPPED = {(socket.SOL_SOCKET, 42), (socket.SOL_SOCKET, 62), (socket.IPPROTO_IP, 4)}
listener = socket.create_server(('127.0.0.1', 0))
kept = []

for level in socket.SOL_SOCKET, socket.IPPROTO_IP, socket.IPPROTO_TCP:
    for number in range(84):
        ends = socket.create_connection(listener.getsockname()), listener.accept()[0]
        for value in [] if (level, number) in SKIPPED else [4, 1]:
            if libc.setsockopt(ends[0].fileno(), level, number, struct.pack('4i', value, 0, 0, 0), 16) == 0:
                kept.append(ends)
                break

assert len(kept) > 50
pause('migratable')
