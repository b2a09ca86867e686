"""Holds whatever a second copy of this process could spoil, and reports on it."""

import ctypes
import fcntl
import mmap
import os
import socket
import struct
import termios
import time

FUTEX_OWNER_DIED = 0x40000000
libc = ctypes.CDLL(None)


def hold_robust_mutex(path):
    file = os.open(path, os.O_RDWR | os.O_CREAT)
    os.ftruncate(file, 4096)
    fcntl.flock(file, fcntl.LOCK_EX)
    memory = mmap.mmap(file, 4096)

    attributes = ctypes.create_string_buffer(8)
    libc.pthread_mutexattr_setrobust(attributes, 1)
    libc.pthread_mutexattr_setpshared(attributes, 1)
    mutex = ctypes.byref(ctypes.c_char.from_buffer(memory))
    assert libc.pthread_mutex_init(mutex, attributes) == 0
    assert libc.pthread_mutex_lock(mutex) == 0
    return memory


def share(directory):
    """Returns a function that says whether the directory's objects are as they were."""
    mutex = hold_robust_mutex(f"{directory}/mutex")

    os.mkfifo(f"{directory}/fifo")
    fifo = os.open(f"{directory}/fifo", os.O_RDWR)
    os.write(fifo, b"once")

    listener = socket.socket(socket.AF_UNIX)
    listener.bind(f"{directory}/socket")
    listener.listen()
    created_ns = os.stat(f"{directory}/socket").st_mtime_ns

    return lambda: (
        not struct.unpack_from("I", mutex)[0] & FUTEX_OWNER_DIED
        and struct.unpack("I", fcntl.ioctl(fifo, termios.FIONREAD, bytes(4)))[0] == len(b"once")
        and os.stat(listener.getsockname()).st_mtime_ns == created_ns
    )


checks = {directory: share(directory) for directory in ["/host", "/data", "/dev/shm", "/tmp"]}
while True:
    for directory, is_intact in checks.items():
        if not is_intact():
            print("BAD", directory)
    print("running", os.path.exists("/tmp/mark"))
    time.sleep(0.1)
