# Processes whose leaders are gone or zombies, and one that dies with the thread that has forked it.
def fork(body):
    if pid := os.fork():
        return pid
    body()
    os._exit(0)


def lead(become_leader):
    become_leader()
    for _ in range(2):
        fork(lambda: (os.urandom(99999), signal.pause()))


def leave_zombie(body):
    os.waitid(os.P_PID, fork(body), os.WEXITED | os.WNOWAIT)


def family():
    return {pid: open(f'/proc/{pid}/stat').read().split()[3:6] for pid in pids}


def supervise():
    global child
    child = fork(lambda: (libc.prctl(1, signal.SIGKILL), signal.pause()))
    barrier.wait()
    barrier.wait()


for become_leader in os.setsid, os.setpgrp:
    os.waitpid(fork(lambda: lead(become_leader)), 0)
    leave_zombie(lambda: (lead(become_leader), leave_zombie(lambda: lead(os.setpgrp))))
barrier = threading.Barrier(2)
threading.Thread(target=supervise).start()
barrier.wait()
pidfd = os.pidfd_open(child)
pids = [name for name in os.listdir('/proc') if name.isdigit()]
before = family()

pause('migratable')

assert family() == before
barrier.wait()
assert os.waitid(os.P_PIDFD, pidfd, os.WEXITED).si_status == signal.SIGKILL
