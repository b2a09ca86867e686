import socket, sys, time
while (c := socket.socket()).connect_ex((sys.argv[1], 9000)): time.sleep(0.2)
while data := c.recv(99): c.sendall(data)
time.sleep(3600)
