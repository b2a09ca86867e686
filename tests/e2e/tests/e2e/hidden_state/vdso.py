def vdso_of(pid):
    line = next(line for line in open(f"/proc/{pid}/maps") if "[vdso]" in line)
    return range(*(int(address, 16) for address in line.split()[0].split("-")))


def spin_on_clock():
    # Moving a function that isn't used makes this the vDSO of another kernel.
    vdso = vdso_of("self")
    getcpu = ctypes.cast(ctypes.CDLL("linux-vdso.so.1")["__vdso_getcpu"], ctypes.c_void_p).value
    old, new = (struct.pack("Q", offset) for offset in (getcpu - vdso.start, len(vdso) - 32))
    changed = ctypes.string_at(vdso.start, len(vdso)).replace(old, new)
    os.pwrite(os.open("/proc/self/mem", os.O_RDWR), changed, vdso.start)
    os.closerange(3, 99)
    while True:
        time.monotonic()


def spin_in_coroutine(spare_bytes=0):
    """The handler of SIGUSR1 blocks no signal, and uses much stack. SIGALRM's has another stack."""
    callback = ctypes.CFUNCTYPE(None)

    def descend(depth):
        callback(lambda: descend(depth - 1))() if depth else libc.pause()

    handler, main = callback(lambda: descend(100)), callback(spin_on_clock)
    stack, signal_stack, context = (ctypes.create_string_buffer(size) for size in ((1 << 20) + spare_bytes, 1 << 16, 4096))
    libc.sysv_signal(signal.SIGUSR1, handler)
    libc.sigaltstack(struct.pack("3Q", ctypes.addressof(signal_stack), 0, len(signal_stack)), None)
    on_stack = struct.pack("Q128xQ8x", ctypes.cast(libc.pause, ctypes.c_void_p).value, 0x8000000)
    libc.sigaction(signal.SIGALRM, on_stack, None)

    libc.getcontext(context)
    struct.pack_into("3Q", context, 16, ctypes.addressof(stack), 0, 1 << 20)
    libc.makecontext(context, main, 0)
    libc.setcontext(context)


def stop_inside_vdso(pid):
    while True:
        time.sleep(0.01)
        os.kill(pid, signal.SIGSTOP)
        os.waitpid(pid, os.WUNTRACED)
        position = open(f"/proc/{pid}/syscall").read().split()[-1]
        if position != "running" and int(position, 16) in vdso_of(pid):
            return
        os.kill(pid, signal.SIGCONT)


# The first handler lasts until the second signal.
libc.signal(signal.SIGUSR1, libc.pause), libc.signal(signal.SIGUSR2, libc.getpid)
children = [os.fork() or spin_on_clock() for _ in range(3)]
stop_inside_vdso(children[0])
pause("stopped")

os.kill(children[0], signal.SIGUSR1)
os.kill(children[0], signal.SIGCONT)
pause("in handler")

os.kill(children[0], signal.SIGSTOP)
os.waitpid(children[0], os.WUNTRACED)
pause("stopped in handler")

os.kill(children[0], signal.SIGCONT)
# A signal can arrive just before pause(2) is restarted.
while "SigBlk:\t0000000000000000" not in open(f"/proc/{children[0]}/status").read():
    os.kill(children[0], signal.SIGUSR2)
    time.sleep(0.05)

coroutine = os.fork() or spin_in_coroutine()
stop_inside_vdso(coroutine)
os.kill(coroutine, signal.SIGUSR1)
os.kill(coroutine, signal.SIGCONT)
pause("deep in a coroutine")

os.kill(coroutine, signal.SIGALRM)
pause("nested")

os.kill(coroutine, signal.SIGKILL)
os.waitpid(coroutine, 0)

coroutine = os.fork() or spin_in_coroutine(spare_bytes=16 << 20)
stop_inside_vdso(coroutine)
os.kill(coroutine, signal.SIGCONT)
pause("too much to search")

os.kill(coroutine, signal.SIGKILL)
os.waitpid(coroutine, 0)
pause("migratable")

stop_inside_vdso(children[0])
os.kill(children[0], signal.SIGUSR1)
os.kill(children[0], signal.SIGCONT)
pause("in the added vDSO")

assert os.waitpid(-1, os.WNOHANG) == (0, 0)
