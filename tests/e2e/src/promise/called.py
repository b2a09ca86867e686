import select, socket, sys, time
socket.setdefaulttimeout(600); c, _ = socket.create_server(("", 9000)).accept(); print("ready"); n = longest = 0
while not select.select([sys.stdin], [], [], 0.05)[0]:
    n, started = n + 1, time.monotonic(); c.sendall(b"%09d" % n); assert c.recv(9) == b"%09d" % n
    longest = max(longest, time.monotonic() - started)
print(int(longest * 1000))
