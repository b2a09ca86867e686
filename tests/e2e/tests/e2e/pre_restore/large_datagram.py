sockets = [socket.socket() for _ in range(900)]
pair = socket.socketpair(type=socket.SOCK_DGRAM)
pair[0].send(bytes(99999))
pause('ready')
