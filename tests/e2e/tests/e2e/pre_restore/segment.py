"""Prints the text in the System V segment KEY. With TEXT, creates the segment first, and can stay attached to it.

usage: python3 -c SCRIPT KEY [TEXT [stay]]
"""

import ctypes
import signal
import sys

IPC_CREAT = 0o1000

libc = ctypes.CDLL(None)
libc.shmat.restype = ctypes.c_void_p
key, *rest = sys.argv[1:]

segment = libc.shmget(int(key), 4096, IPC_CREAT | 0o600 if rest else 0)
if segment < 0:
    sys.exit(f"there is no segment {key}")

address = libc.shmat(segment, None, 0)
if rest:
    ctypes.memmove(address, rest[0].encode(), len(rest[0]))
print(ctypes.string_at(address).decode(), flush=True)

if "stay" in rest:
    signal.pause()
