"""Spins on the clock. The handler of SIGUSR1 sleeps until SIGUSR2."""

import ctypes
import signal
import time

libc = ctypes.CDLL(None)
libc.signal(signal.SIGUSR1, libc.pause)
libc.signal(signal.SIGUSR2, libc.getpid)
libc.alarm(120)
print(flush=True)

while True:
    time.monotonic()
