# The receiver's window is full, so the urgent byte stays in the send queue.
with socket.create_server(("127.0.0.1", 0)) as listener:
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    sender = socket.create_connection(listener.getsockname())
    receiver = listener.accept()[0]
sender.sendall(bytes(100_000))
sender.send(b"!", socket.MSG_OOB)
sender.sendall(b"tail")
pause("queued")

sender.close()
assert receiver.makefile("rb").read() == bytes(100_000) + b"tail"
