"""Stands for the internet: answers every query for an address with 192.0.2.1, until stdin ends."""

import socket
import sys
import threading

HEADER_BYTES = 12
RECORD = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + socket.inet_aton("192.0.2.1")


def serve(server: socket.socket) -> None:
    while True:
        query, client = server.recvfrom(512)
        question = query[HEADER_BYTES : query.index(0, HEADER_BYTES) + 5]
        server.sendto(query[:2] + b"\x81\x80\0\1\0\1\0\0\0\0" + question + RECORD, client)


listener = socket.socket(type=socket.SOCK_DGRAM)
listener.bind((sys.argv[1], 53))
threading.Thread(target=serve, args=(listener,), daemon=True).start()
print(flush=True)
sys.stdin.read()
