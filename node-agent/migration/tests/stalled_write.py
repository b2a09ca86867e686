"""Overwrites a file with zeros through O_DIRECT, and stalls that write until a line arrives."""

import ctypes
import fcntl
import mmap
import os
import struct
import sys
import threading

SYS_USERFAULTFD, UFFDIO_API, UFFDIO_REGISTER = 323, 0xC018AA3F, 0xC020AA00

# The write waits for a page of its buffer, after it has set the file's timestamps.
page = mmap.mmap(-1, 4096, flags=mmap.MAP_PRIVATE)
address = ctypes.addressof(ctypes.c_char.from_buffer(page))
faults = ctypes.CDLL(None).syscall(SYS_USERFAULTFD, 0)
fcntl.ioctl(faults, UFFDIO_API, struct.pack("3Q", 0xAA, 0, 0))
fcntl.ioctl(faults, UFFDIO_REGISTER, struct.pack("4Q", address, 4096, 1, 0))

file = os.open(sys.argv[1], os.O_WRONLY | os.O_DIRECT)
os.fsync(file)
writer = threading.Thread(target=os.write, args=(file, page))
writer.start()
os.read(faults, 32)
print("> stalled", flush=True)

input()
os.close(faults)
writer.join()
print("> written", flush=True)
