line = next(line for line in open("/proc/self/maps") if "[vdso]" in line)
vdso = range(*(int(address, 16) for address in line.split()[0].split("-")))


def spin_on_clock():
    # A change to the padding of the ELF header makes this the vDSO of another kernel.
    os.pwrite(os.open("/proc/self/mem", os.O_RDWR), b"x", vdso.start + 15)
    os.closerange(3, 99)
    while True:
        time.monotonic()


def stop_inside_vdso(pid):
    while True:
        time.sleep(0.01)
        os.kill(pid, signal.SIGSTOP)
        os.waitpid(pid, os.WUNTRACED)
        position = open(f"/proc/{pid}/syscall").read().split()[-1]
        if position != "running" and int(position, 16) in vdso:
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
os.kill(children[0], signal.SIGUSR2)
pause("migratable")

assert os.waitpid(-1, os.WNOHANG) == (0, 0)
