import signal, socket, time
server, listener, waiting = socket.create_server(('', 7000)), socket.socket(1), socket.socket(1)
listener.bind('/tmp/socket'), listener.listen()
signal.signal(signal.SIGUSR1, lambda *_: waiting.connect('/tmp/socket'))
print('listens')
with server.accept()[0] as client:
    client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200000)
    client.sendall(bytes(200000))
print('closed')
time.sleep(9999)
