import errno, fcntl

reader, writer = os.pipe()
listener = socket.create_server(("127.0.0.1", 0))
held = open("/tmp/held", "w")
fcntl.flock(held, fcntl.LOCK_EX)
read = lambda: libc.read(reader, ctypes.create_string_buffer(1), 1)
# The number of each call, the call, and whether its handler has SA_RESTART.
CALLS = [
    (34, lambda: libc.syscall(34), True),
    (23, lambda: libc.syscall(23, 0, None, None, None, None), False),
    (43, lambda: libc.syscall(43, listener.fileno(), None, None), False),
    (73, lambda: libc.flock(os.open("/tmp/held", os.O_RDONLY), fcntl.LOCK_EX), False),
    (0, read, False),
]

def signal_while_stopped(number, call, restarts):
    """Starts a child whose call gets a signal while it is stopped, as it may during a freeze."""
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.siginterrupt(signal.SIGALRM, not restarts)
    if (child := os.fork()) == 0:
        os._exit(ctypes.get_errno() if call() == -1 else 0)

    while not open(f"/proc/{child}/syscall").read().startswith(f"{number} "):
        time.sleep(0.01)
    os.kill(child, signal.SIGSTOP)
    os.waitpid(child, os.WUNTRACED)
    os.kill(child, signal.SIGALRM)
    return child

for step in "checkpoint", "migratable":
    interrupted = [signal_while_stopped(*case) for case in CALLS]
    restarted = signal_while_stopped(0, read, True)
    pause(step)

    for child in restarted, *interrupted:
        os.kill(child, signal.SIGCONT)
    for child in interrupted:
        assert os.waitpid(child, 0)[1] >> 8 == errno.EINTR
    os.write(writer, b"x")
    assert os.waitpid(restarted, 0)[1] == 0
