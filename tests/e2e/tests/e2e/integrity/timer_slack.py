import ctypes, socket, time
ctypes.CDLL(None).prctl(29, 1234)
server = socket.create_server(('', 7000))
client = socket.create_connection(('127.0.0.1', 7000))
served = server.accept()[0]
while True: print('good 0' if ctypes.CDLL(None).prctl(30) == 1234 else 'BAD slack'), time.sleep(0.1)
