import select, socket as s, sys
u = s.socket(type=s.SOCK_DGRAM); u.bind(("", 9000)); l = s.create_server(("", 9000)); s.setdefaulttimeout(20); l.settimeout(30); u.settimeout(10)
(outgoing, tcp_from), udp_from = l.accept(), u.recvfrom(99)[1]
incoming = s.create_connection((sys.argv[1], 7000)); print("ready"); n = 0
while not select.select([sys.stdin], [], [], 0.005)[0]:
    n += 1; word = b"%09d" % n
    outgoing.sendall(word); assert outgoing.recv(9) == word
    incoming.sendall(b"?"); assert incoming.recv(99) == b"10.77.0.200"
u.sendto(b"still there?", udp_from); print(tcp_from[0], udp_from[0], u.recv(99).decode())
