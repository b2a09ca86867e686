import socket, time
server = socket.socket()
server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 10000)
server.connect(('SERVER', 7000))
print('got', sum(time.sleep(0.1) or len(part) for part in iter(lambda: server.recv(2000), b'')))
time.sleep(9999)
