import socket, time
def listen():
    try:
        server = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 262)
    except OSError:
        server = socket.socket()
    server.bind(('', 0))
    server.listen()
    return server
servers = [listen()]
print('listens', flush=True)
while True:
    time.sleep(0.2)
    servers = [servers[0], listen()]
