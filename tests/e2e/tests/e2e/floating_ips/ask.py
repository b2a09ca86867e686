import socket as s, sys
for protocol, port in (one.split("/") for one in sys.argv[2:]):
    c = s.socket(type=s.SOCK_STREAM if protocol == "tcp" else s.SOCK_DGRAM); c.settimeout(2)
    try: c.connect((sys.argv[1], int(port))); c.send(b"?" * (1 if protocol == "tcp" else 2000)); print(c.recv(99).decode().strip(), end=" ")
    except OSError: print("closed", end=" ")
