"""Has a thread, and a child with the clone(2) flags in the argument, until its input ends."""

import ctypes
import os
import signal
import sys
import threading

libc = ctypes.CDLL(None)
stack = ctypes.create_string_buffer(1 << 16)
threading.Thread(target=libc.pause, daemon=True).start()
child = libc.clone(libc.pause, ctypes.byref(stack, 1 << 15), int(sys.argv[1]), None)

os.write(1, b"x")
os.read(0, 1)

os.kill(child, signal.SIGKILL)
os.wait()
