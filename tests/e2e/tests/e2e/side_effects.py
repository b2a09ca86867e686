"""Runs the function that the argument names, prints `ready`, and sleeps."""
import os, select, signal, socket, sqlite3, sys, threading, time


def sleep():
    while True:
        time.sleep(600)


def fork(work=lambda: None):
    done, write = os.pipe()
    pid = os.fork()
    if not pid:
        _kept = work()
        os.close(write)
        sleep()
    os.close(write)
    os.read(done, 1)
    os.close(done)
    return pid


def database():
    connection = sqlite3.connect(f"/tmp/{os.getpid()}.db")
    connection.execute("create table t(k)")
    return connection


def workers():
    """Three workers share 12 MB with their parent, which is in a chroot."""
    data = [os.urandom(600) for _ in range(20_000)]
    for _ in range(3):
        fork(database)
    os.mkdir("/tmp/jail")
    os.chroot("/tmp/jail")
    return data


def snapshots():
    """Has 32 MiB. SIGUSR1 forks a child, which the test kills."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    signal.signal(signal.SIGUSR1, lambda *_: fork())
    return b"x" * (32 << 20)


def threads():
    for _ in range(200):
        threading.Thread(target=sleep).start()


def odd_socket():
    """Only the options of a ping socket show that it is a blocker."""
    return socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP)


def closing_sockets():
    """Exits if epoll reports a socket that is closed."""
    print("ready")
    poller = select.epoll()
    while True:
        sockets = [socket.socket() for _ in range(200)]
        for one in sockets:
            poller.register(one)
        time.sleep(0.002)
        for one in sockets:
            one.close()
        assert not poller.poll(0)


kept = globals()[sys.argv[1]]()
print("ready")
sleep()
