# Each generator creates kernel objects, and checks them after the migrations.
import fcntl, select


def connection():
    with socket.create_server(('127.0.0.1', 0)) as listener:
        ends = socket.create_connection(listener.getsockname()), listener.accept()[0]
    for end in ends:
        end.settimeout(30)
    return ends


def full_connection():
    client, server = connection()
    data = os.urandom(8 << 20)
    sent = client.send(data)
    client.shutdown(socket.SHUT_WR)
    yield
    assert server.makefile('rb').read() == data[:sent]


def half_closed_connection():
    client, server = connection()
    client.send(b'question')
    client.shutdown(socket.SHUT_WR)
    yield
    assert server.makefile('rb').read() == b'question'
    server.send(b'answer')
    assert client.recv(10) == b'answer'


def connection_whose_peer_is_gone():
    client, server = connection()
    client.close()
    yield
    assert server.recv(1) == b'' and server.getpeername()


def finished_connection():
    client, server = connection()
    server.shutdown(socket.SHUT_WR)
    client.close()
    yield
    assert server.recv(1) == b''


def shared_port():
    listener, other = socket.socket(), socket.socket()
    for end in listener, other:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        end.bind(('127.0.0.1', 7000))
    listener.listen()
    other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    yield
    assert other.getsockname() == listener.getsockname()


def most_descriptors_in_use():
    ends = [(os.pipe(), socket.socketpair()) for _ in range(40)]
    yield
    assert len(os.listdir('/proc/self/fd')) > 4 * len(ends)


def locked_and_inaccessible_memory():
    memory = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE)
    memory.write(b'key')
    address = ctypes.byref(ctypes.c_char.from_buffer(memory))
    assert libc.mlock(address, 4096) == libc.mprotect(address, 4096, 0) == 0
    yield
    libc.mprotect(address, 4096, mmap.PROT_READ)
    assert memory[:3] == b'key'


def reserved_signals_with_default_actions():
    for number in 32, 33:
        libc.syscall(13, number, bytes(32), None, 8)
    before = [line for line in open('/proc/self/status') if line.startswith('SigIgn')]
    yield
    assert before[0] in open('/proc/self/status')


def unix_connection():
    listener, client = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
    listener.bind('/tmp/socket')
    listener.listen()
    client.connect('/tmp/socket')
    server, _ = listener.accept()
    client.send(b'unread')
    peer = server.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    yield
    assert server.recv(10) == b'unread' and client.getpeername() == '/tmp/socket'
    assert server.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12) == peer


def epoll():
    poller, ready, spent = select.epoll(), os.eventfd(7), os.eventfd(1)
    poller.register(spent, select.EPOLLIN | select.EPOLLONESHOT)
    poller.poll()
    poller.register(ready, select.EPOLLIN)
    yield
    assert poller.poll() == [(ready, select.EPOLLIN)] and os.eventfd_read(ready) == 7


def signals():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    os.kill(os.getpid(), signal.SIGUSR1)
    signal.setitimer(signal.ITIMER_REAL, 1000, 5)
    yield
    assert signal.sigtimedwait([signal.SIGUSR1], 0).si_pid == os.getpid()
    left, interval = signal.getitimer(signal.ITIMER_REAL)
    assert 500 < left < 1000 and interval == 5


def io_signal_without_the_right():
    reader, writer = os.pipe()
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
    os.setresuid(1000, 1000, 0)
    fcntl.fcntl(reader, fcntl.F_SETOWN, os.getpid())
    os.setresuid(0, 0, 0)
    for end in reader, writer:
        fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGUSR2)
    fcntl.fcntl(reader, fcntl.F_SETFL, os.O_ASYNC)
    yield
    os.write(writer, b'x')
    assert signal.SIGUSR2 not in signal.sigpending()
    assert fcntl.fcntl(writer, fcntl.F_GETSIG) == signal.SIGUSR2


def locked_and_mapped_file():
    file = open('/tmp/file', 'w+b', buffering=0)
    file.write(b'old')
    fcntl.flock(file, fcntl.LOCK_EX)
    private, shared = (mmap.mmap(file.fileno(), 3, kind) for kind in [mmap.MAP_PRIVATE, mmap.MAP_SHARED])
    private[:] = b'own'
    yield
    shared[:] = b'new'
    with open('/tmp/file', 'rb') as other:
        assert (private[:], other.read(), file.tell()) == (b'own', b'new', 3)
        assert libc.flock(other.fileno(), fcntl.LOCK_SH | fcntl.LOCK_NB) == -1


cases = [
    full_connection(),
    half_closed_connection(),
    connection_whose_peer_is_gone(),
    finished_connection(),
    shared_port(),
    most_descriptors_in_use(),
    locked_and_inaccessible_memory(),
    reserved_signals_with_default_actions(),
    unix_connection(),
    epoll(),
    signals(),
    io_signal_without_the_right(),
    locked_and_mapped_file(),
]
for case in cases:
    next(case)
pause('migratable')
for case in cases:
    next(case, None)
