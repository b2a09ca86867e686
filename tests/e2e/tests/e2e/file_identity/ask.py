import socket
for home in '/tmp', '/dev/shm', '/data':
    with socket.socket(socket.AF_UNIX) as server:
        server.settimeout(20), server.connect(f'{home}/socket')
        report = server.recv(999)
print(report.decode())
