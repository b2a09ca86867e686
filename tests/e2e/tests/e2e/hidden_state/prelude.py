import ctypes, mmap, os, signal, socket, struct, sys, threading, time
os.dup2(1, 2)
sys.excepthook = lambda *error: (sys.__excepthook__(*error), time.sleep(9999))
libc = ctypes.CDLL(None, use_errno=True)
def pause(step):
    print('reached', step)
    while not os.path.exists('/tmp/resume'): time.sleep(0.02)
    os.remove('/tmp/resume')
