"""Has two threads, and a POSIX timer that signals the main one. CRIU 4.2 can't restore that."""

import ctypes
import os
import signal
import struct
import threading
import time

SYS_TIMER_CREATE = 222
SIGEV_THREAD_ID = 4

event = struct.pack("Qiii44x", 0, signal.SIGRTMIN, SIGEV_THREAD_ID, threading.get_native_id())
timer = ctypes.byref(ctypes.c_int())
assert ctypes.CDLL(None).syscall(SYS_TIMER_CREATE, time.CLOCK_MONOTONIC, event, timer) == 0
threading.Thread(target=threading.Event().wait).start()

while True:
    print("running", os.path.exists("/tmp/mark"))
    time.sleep(0.1)
