import ctypes
import os
import socket
import struct

SO_ATTACH_REUSEPORT_CBPF, BPF_RET = 51, 6

with socket.socket(type=socket.SOCK_DGRAM) as shared:
    shared.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    shared.bind(("127.0.0.1", 5000))
    to_first_socket = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RET, 0, 0, 0))
    program = struct.pack("HP", 1, ctypes.addressof(to_first_socket))
    shared.setsockopt(socket.SOL_SOCKET, SO_ATTACH_REUSEPORT_CBPF, program)
    pause("blocked")  # noqa: F821

sender, receiver = socket.socketpair()
for flags in (0, os.EFD_SEMAPHORE):
    counter = os.eventfd(3, flags)
    socket.send_fds(sender, [b"x"], [counter])
    os.close(counter)
    pause("semaphore" if flags else "counter")  # noqa: F821

for expected in (3, 1):
    _, [counter], _, _ = socket.recv_fds(receiver, 1, 1)
    assert os.eventfd_read(counter) == expected
