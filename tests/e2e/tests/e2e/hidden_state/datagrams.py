pairs = [socket.socketpair(type=kind) for kind in (socket.SOCK_DGRAM, socket.SOCK_SEQPACKET)]
for sender, _ in pairs:
    for datagram in (b"1", b"", b"2", b"3"):
        sender.send(datagram)

# UDP may lose datagrams, so these block nothing.
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("127.0.0.1", 5000))
udp.sendto(b"", udp.getsockname())
pause("blocked")

for _, receiver in pairs:
    assert [receiver.recv(9), receiver.recv(9)] == [b"1", b""]
pause("migratable")

for _, receiver in pairs:
    assert [receiver.recv(9), receiver.recv(9)] == [b"2", b"3"]
