# One-shot timers, of which one is due every 2 ms, so that some expire in every phase of a freeze.
# Each is set again when its signal has arrived.
COUNT, STEP_NS = 500, 2_000_000
TIMER_CREATE, TIMER_SETTIME, SIGTIMEDWAIT = 222, 223, 128
SIGNAL = signal.SIGRTMIN + 2
signal.pthread_sigmask(signal.SIG_BLOCK, [SIGNAL, signal.SIGALRM])

def arm(index):
    left_ns = (index * STEP_NS - time.monotonic_ns()) % (COUNT * STEP_NS) + 1
    times = struct.pack("4q", 0, 0, *divmod(left_ns, 10**9))
    assert libc.syscall(TIMER_SETTIME, timers[index], 0, times, None) == 0

def receive():
    """Returns the index of the next timer that expires."""
    mask, timeout = struct.pack("Q", 1 << SIGNAL - 1), struct.pack("qq", 30, 0)
    info = ctypes.create_string_buffer(128)
    while libc.syscall(SIGTIMEDWAIT, mask, info, timeout, ctypes.c_long(8)) != SIGNAL:
        assert ctypes.get_errno() == 4, "an expiry was lost"
    return struct.unpack_from("i", info, 24)[0]

def rearm_until_done():
    while not done.is_set():
        arm(receive())

def ring_alarms(index):
    """Each child's alarm is due in another part of the cycle."""
    while not os.path.exists("/tmp/done"):
        signal.setitimer(signal.ITIMER_REAL, (index / 50 - time.monotonic()) % 0.2 + 0.001)
        if not signal.sigtimedwait([signal.SIGALRM], 30):
            return 1
    return 0

children = [os.fork() or os._exit(ring_alarms(index)) for index in range(10)]
timers = [ctypes.c_int() for _ in range(COUNT)]
for index, timer in enumerate(timers):
    event = struct.pack("qii48x", index, SIGNAL, 0)
    assert libc.syscall(TIMER_CREATE, time.CLOCK_MONOTONIC, event, ctypes.byref(timer)) == 0
    arm(index)
done = threading.Event()
(thread := threading.Thread(target=rearm_until_done)).start()
pause("migratable")

done.set()
thread.join()
assert sorted(receive() for _ in timers) == list(range(COUNT))
open("/tmp/done", "w")
assert all(os.waitpid(child, 0)[1] == 0 for child in children), "an alarm was lost"
