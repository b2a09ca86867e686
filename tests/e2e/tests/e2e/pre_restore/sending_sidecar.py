import socket, time
while (main := socket.socket()).connect_ex(('127.0.0.1', 7000)): time.sleep(0.05)
for number in range(10**6): main.sendall(b'%9999d\n' % number)
