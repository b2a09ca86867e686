IP_MINTTL, TCP_FASTOPEN_NO_COOKIE = 21, 34

# The request is in a SYN that has no answer yet. A real client has a cookie from earlier.
listener = socket.create_server(("127.0.0.1", 0))
listener.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)
client = socket.socket()
client.setsockopt(socket.IPPROTO_TCP, TCP_FASTOPEN_NO_COOKIE, 1)
client.setblocking(False)
assert client.sendto(b"request", socket.MSG_FASTOPEN, listener.getsockname()) == 7
pause("unanswered")

listener.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 0)
assert listener.accept()[0].recv(99) == b"request"
