"""Holds state for every row of the post-restore comparison table, and prints that state ten times a second.

The unusual constants are the values that verification.rs searches for in CRIU's images.
"""
import ctypes, fcntl, mmap, os, pty, resource, select, signal, struct, termios, threading, time
from socket import *

libc = ctypes.CDLL(None, use_errno=True)
USER = 54321


def peer(sock):
    return struct.unpack("3i", sock.getsockopt(SOL_SOCKET, SO_PEERCRED, 12))


def unix(action, name):
    sock = socket(AF_UNIX)
    getattr(sock, action)("\0" + name)
    return sock


def shared_port():
    return create_server(("", 7001), reuse_port=True)


def stranger():
    """Process 2: runs as another user, and is both a client of process 1 and a server."""
    os.setpgid(0, 0), libc.personality(8)
    os.setgid(USER), os.setuid(USER)
    libc.prctl(15, b"stranger"), libc.prctl(38, 1, 0, 0, 0)
    signal.pthread_sigmask(signal.SIG_BLOCK, [1, 3, 10, 12, 21])
    listener, port = unix("bind", "stranger"), shared_port()
    listener.listen(7)
    client = unix("connect", "root")
    while client.recv(1):
        shared_port().close()
        listener.accept()[0].close()
        client.send(repr(peer(client)).encode())


listener = unix("bind", "root")
listener.listen()
if os.fork() == 0:
    stranger()
served = listener.accept()[0]

resource.setrlimit(resource.RLIMIT_FSIZE, (987654321, 987654321))
open("/proc/self/oom_score_adj", "w").write("777")
open("/proc/self/coredump_filter", "w").write("1")
pinned = threading.Thread(target=time.sleep, args=[9999])
pinned.start()
os.sched_setaffinity(pinned.native_id, [min(os.sched_getaffinity(0))])
libc.prctl(29, 1234), libc.syscall(251, 1, 0, 3 << 13)
os.umask(0o456)
libc.timerfd_settime(libc.timerfd_create(1, 0), 0, struct.pack("4q", 7654321, 0, 7654321, 0), None)
ticker, disarmed = libc.timerfd_create(1, 0), libc.timerfd_create(1, 0)
libc.timerfd_settime(ticker, 0, struct.pack("4q", 0, 10**6, 0, 10**6), None), libc.timerfd_settime(disarmed, 1, bytes(32), None)
terminal = pty.openpty()
termios.tcsetwinsize(terminal[0], (24, 43210))
file = os.open("/tmp/file", os.O_RDWR | os.O_CREAT)
os.ftruncate(file, 1 << 23), os.lseek(file, 6543210, 0)
mapped = mmap.mmap(file, 4096, offset=0x345000)
fcntl.lockf(file, fcntl.LOCK_EX, 1, 5432109)
counter = os.eventfd(4321098)
poller = select.epoll()
poller.register(counter, select.EPOLLIN | select.EPOLLONESHOT), poller.poll()
pipe = os.pipe()
fcntl.fcntl(pipe[0], fcntl.F_SETPIPE_SZ, 1 << 17), os.write(pipe[1], b"unread")
libc.semget(3210987, 1, 0o1600)
segment = libc.shmget(0, 4096, 0o600)
libc.shmat(segment, None, 0), libc.shmctl(segment, 0, None)
os.mkdir("/tmp/watched")
inotify = libc.inotify_init()
libc.inotify_add_watch(inotify, b"/tmp/watched", 0x100), os.mkdir("/tmp/watched/new")

server = create_server(("", 7000), backlog=1357)
tcp = create_connection(("127.0.0.1", 7000))
accepted = server.accept()
broken = create_connection(("127.0.0.1", 7000))
with server.accept()[0] as breaker:
    breaker.setsockopt(SOL_SOCKET, SO_LINGER, struct.pack("2i", 1, 0))
errors = select.poll()
errors.register(broken), errors.register(disarmed)
renamed = socket(AF_UNIX)
renamed.bind("/tmp/draft"), renamed.listen(), os.rename("/tmp/draft", "/tmp/renamed"), os.symlink("/tmp/renamed", "/dev/log")
linked = socket(AF_UNIX)
linked.bind("/tmp/draft2"), os.link("/tmp/draft2", "/tmp/linked"), os.remove("/tmp/draft2"), linked.listen()
routes = socket(AF_NETLINK, SOCK_DGRAM)
udp = socket(AF_INET, SOCK_DGRAM)
udp.bind(("", 5000))
udp.setsockopt(IPPROTO_IP, IP_ADD_MEMBERSHIP, inet_aton("239.1.2.3") + bytes(4))
udp.setsockopt(IPPROTO_IP, 39, inet_aton("232.1.2.3") + bytes(4) + inet_aton("10.1.2.3"))
options = [
    (tcp, IPPROTO_TCP, TCP_USER_TIMEOUT, 300000), (tcp, IPPROTO_TCP, TCP_CONGESTION, b"reno"),
    (tcp, IPPROTO_TCP, TCP_NOTSENT_LOWAT, 4096), (tcp, SOL_SOCKET, SO_RCVBUF, 50000), (tcp, SOL_SOCKET, 47, 10**6),
    (server, IPPROTO_TCP, TCP_DEFER_ACCEPT, 7), (server, IPPROTO_TCP, TCP_FASTOPEN, 5), (server, IPPROTO_TCP, TCP_MAXSEG, 900),
    (udp, IPPROTO_IP, IP_MULTICAST_TTL, 9), (udp, IPPROTO_IP, 11, 1), (udp, IPPROTO_UDP, 104, 1), (udp, SOL_SOCKET, 29, 1),
    (served, SOL_SOCKET, 42, 0),
]
for sock, *option in options:
    sock.setsockopt(*option)

# Landlock, mseal, pkey_alloc, PR_SET_MDWE, F_NOTIFY and SO_ZEROCOPY
calls = [(444, 0, 0, 1), (462, 0, 0, 0), (330, 0, 0), (157, 65, 1, 0, 0, 0), (72, 0, 1026, 0), (54, -1, 1, 60, 0, 0)]
print("not offered:", [libc.syscall(*call) == -1 and ctypes.get_errno() for call in calls])
# Only the loop prints. A handler can run in the middle of a `print`, which would mix the two lines.
unread = []
signal.signal(signal.SIGUSR1, lambda *_: unread.append(struct.unpack("iI8x", os.read(inotify, 99))))
while True:
    while unread:
        print("inotify:", unread.pop(0))
    os.read(ticker, 8)
    with socket(AF_UNIX) as fresh:
        fresh.connect("/dev/log"), renamed.accept()
    with socket(AF_UNIX) as fresh:
        fresh.connect("/tmp/linked"), linked.accept()
    with unix("connect", "stranger") as fresh:
        served.send(b"?")
        peers = peer(served), served.recv(99), peer(fresh)
    print("has:", (
        peers, [(fd, events & select.POLLERR) for fd, events in errors.poll(0)],
        [sock.getsockopt(level, option, 4) for sock, level, option, _ in options],
        "030201EF" in open("/proc/net/igmp").read(), open("/proc/net/mcfilter").read().split()[-4:],
        os.sched_getaffinity(pinned.native_id), libc.prctl(30), libc.syscall(252, 1, 0), open("/proc/self/coredump_filter").read(),
    ))
    time.sleep(0.1)
