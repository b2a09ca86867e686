# Each generator creates kernel objects, and checks them after the migrations.
import errno, fcntl, select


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
    name = server.getsockname()
    server.shutdown(socket.SHUT_WR)
    client.close()
    yield
    assert server.recv(1) == b'' and server.getsockname() == name


def refused_connection():
    client, address = socket.socket(), ('127.0.0.1', 7002)
    client.settimeout(30)
    assert client.connect_ex(address) == errno.ECONNREFUSED
    yield
    assert client.connect_ex(address) not in (0, errno.EISCONN)


def unix_messages():
    client, server = (socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(2))
    server.bind('/tmp/datagrams')
    client.connect('/tmp/datagrams')
    pairs = [(client, server), *(socket.socketpair(type=kind) for kind in (socket.SOCK_DGRAM, socket.SOCK_SEQPACKET))]
    messages = [os.urandom(length) for length in (1, 3000, 20)]
    for sender, _ in pairs:
        for message in messages:
            sender.send(message)
    yield
    for sender, receiver in pairs:
        sender.send(b'new')
        assert [receiver.recv(9999) for _ in range(4)] == [*messages, b'new']


def options_cleared_after_bind():
    IP_FREEBIND, address = 15, ('192.0.2.1', 7001)
    listeners = [socket.socket(), socket.socket()]
    options = [(socket.SOL_SOCKET, socket.SO_REUSEPORT), (socket.IPPROTO_IP, IP_FREEBIND)]
    settings = [(listener, option) for listener in listeners for option in options]
    for listener, option in settings:
        listener.setsockopt(*option, 1)
    for listener in listeners:
        listener.bind(address)
        listener.listen()
    for listener, option in settings:
        listener.setsockopt(*option, 0)
    yield
    assert not any(listener.getsockopt(*option) for listener, option in settings)


def executable_memfd():
    fd = os.memfd_create('true', 0)
    os.write(fd, b'#!/bin/sh\n')
    with mmap.mmap(fd, 0):
        yield
        assert os.waitpid(os.posix_spawn(f'/proc/self/fd/{fd}', ['true'], {}), 0)[1] == 0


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


def reset_connection():
    client, server = connection()
    server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 0))
    server.close()
    yield
    assert client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNRESET
    assert client.recv(1) == b''


def unanswered_connection():
    IP_MINTTL = 21
    listener, client = socket.create_server(('127.0.0.1', 0)), socket.socket()
    listener.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)
    client.setblocking(False)
    client.connect_ex(listener.getsockname())
    address = client.getsockname()
    yield
    listener.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 0)
    assert listener.accept()[1] == address


def fired_watches():
    poller, (near, far), (reader, writer) = select.epoll(), socket.socketpair(), os.pipe()
    os.write(writer, b'x')
    poller.register(near, select.EPOLLOUT | select.EPOLLONESHOT)
    poller.register(reader, select.EPOLLIN | select.EPOLLONESHOT)
    assert len(poller.poll()) == 2 and os.read(reader, 1)
    yield
    far.close()
    os.write(writer, b'x')
    assert poller.poll(0) == []


def unnamed_files():
    deleted = os.open('/tmp/deleted', os.O_CREAT | os.O_RDWR, 0o640)
    os.remove('/tmp/deleted')
    os.pwrite(deleted, b'end', 1 << 30)
    mapped = mmap.mmap(deleted, 3)
    mapped[:] = b'old'
    sealed = os.memfd_create('sealed', os.MFD_ALLOW_SEALING)
    os.write(sealed, b'fixed')
    fcntl.fcntl(sealed, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE)
    linkable = os.open('/dev/shm', os.O_TMPFILE | os.O_RDWR)
    yield
    mapped[:1] = b'O'
    assert os.pread(deleted, 3, 0) + os.pread(deleted, 9, 1 << 30) == b'Oldend'
    assert os.readlink(f'/proc/self/fd/{deleted}') == '/tmp/deleted (deleted)'
    assert os.pread(sealed, 9, 0) == b'fixed' and libc.write(sealed, b'x', 1) == -1
    os.link(f'/proc/self/fd/{linkable}', '/dev/shm/linked', src_dir_fd=linkable)


def inotify():
    IN_CREATE = 0x100
    queue = libc.inotify_init1(os.O_NONBLOCK)
    os.mkdir('/dev/shm/watched')
    paths = b'/etc', b'/var/lib', b'/dev/shm/watched', b'/usr'
    assert [libc.inotify_add_watch(queue, path, IN_CREATE) for path in paths] == [1, 2, 3, 4]
    for number in 1, 4:
        libc.inotify_rm_watch(queue, number)
    os.read(queue, 999)
    yield
    for number in 2, 3:
        os.mkdir(paths[number - 1] + b'/new')
        assert struct.unpack('i28x', os.read(queue, 999)) == (number,)
    assert libc.inotify_add_watch(queue, b'/etc', IN_CREATE) == 5


def posix_timers():
    CREATE, SET, GET, DELETE = 222, 223, 224, 226
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMAX])
    event, result = struct.pack('qii48x', 7, signal.SIGRTMAX, 0), (ctypes.c_long * 4)()
    for number, (clock, seconds) in enumerate([(0, 1000), (1, 1000), (1, 1000), (1, 0), (1, 0)]):
        assert libc.syscall(CREATE, clock, event, result) == 0
        assert libc.syscall(SET, number, 0, struct.pack('4q', 0, 0, seconds, 1), None) == 0
    libc.syscall(DELETE, 1)
    time.sleep(0.01)
    libc.syscall(SET, 4, 0, bytes(32), None)
    yield
    assert libc.syscall(GET, 1, result) == -1
    for number in 0, 2:
        assert libc.syscall(GET, number, result) == 0 and 500 < result[2] < 1000
    # The timer's ID is where other signals have their sender.
    assert signal.sigtimedwait([signal.SIGRTMAX], 0).si_pid == 3
    # Older kernels still deliver the signal of a canceled timer.
    if [int(part) for part in os.uname().release.split('.')[:2]] >= [6, 13]:
        assert signal.sigtimedwait([signal.SIGRTMAX], 0) is None


def affinity_buffers_and_mode():
    cpus = {max(os.sched_getaffinity(0))}
    thread = threading.Thread(target=time.sleep, args=[9999], daemon=True)
    thread.start()
    os.sched_setaffinity(thread.native_id, cpus)
    pair = socket.socketpair()
    pair[0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 50000)
    file = os.open('/dev/shm', os.O_TMPFILE | os.O_RDWR, 0o4700)
    yield
    assert os.sched_getaffinity(thread.native_id) == cpus
    assert pair[0].getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) == 100000
    assert os.stat(file).st_mode == 0o104700


def timerfds():
    relative, absolute, expired, disarmed = (libc.timerfd_create(1, os.O_NONBLOCK) for _ in range(4))
    later, result = int(time.monotonic()) + 1000, (ctypes.c_long * 4)()
    for timer, flags, seconds in (relative, 0, 1000), (absolute, 1, later), (expired, 0, 0):
        assert libc.timerfd_settime(timer, flags, struct.pack('4q', 0, 0, seconds, 1), None) == 0
    yield
    for timer in relative, absolute:
        assert libc.timerfd_gettime(timer, result) == 0 and 500 < result[2] < 1000
    assert os.eventfd_read(expired) == 1 and libc.read(disarmed, result, 8) == -1


def aio_events():
    SETUP, GET_EVENTS, SUBMIT, POLL = 206, 208, 209, 5
    context, event, counter = ctypes.c_ulong(), (ctypes.c_long * 4)(), os.eventfd(0)

    def submit(data):
        request = ctypes.c_char_p(struct.pack('qqiiq32x', data, 0, POLL, counter, select.POLLOUT))
        assert libc.syscall(SUBMIT, context, 1, ctypes.byref(request)) == 1

    def reap():
        return libc.syscall(GET_EVENTS, context, 0, 1, event, bytes(16)) and event[0]

    assert libc.syscall(SETUP, 100, ctypes.byref(context)) == 0
    for data in 1, 2, 3:
        submit(data)
    assert reap() == 1
    yield
    submit(4)
    assert [reap() for _ in range(4)] == [2, 3, 4, 0]


def droppable_memory():
    try:
        memory = mmap.mmap(-1, 4096, 0x08)
    except OSError:  # Linux before 6.11
        memory = bytearray(1)
    memory[0] = 1
    yield
    assert memory[0] in (0, 1)


def poll_without_descriptors():
    thread = threading.Thread(target=libc.poll, args=(None, 0, 999_000), daemon=True)
    thread.start()
    yield
    assert thread.is_alive()


def seccomp_filters():
    SECCOMP, TSYNC, GETPPID, GETPGRP = 317, 1, 110, 111

    def forbid(number, flags):
        code = [(0x20, 0, 0, 0), (0x15, 0, 1, number), (6, 0, 0, 0x50001), (6, 0, 0, 0x7FFF0000)]
        code = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *line) for line in code))
        assert libc.syscall(SECCOMP, 1, flags, struct.pack('HP', 4, ctypes.addressof(code))) == 0

    libc.prctl(38, 1, 0, 0, 0)
    forbid(GETPPID, TSYNC)
    forbid(GETPGRP, 0)
    yield
    assert libc.syscall(GETPPID) == libc.syscall(GETPGRP) == -1
    forbid(GETPGRP, TSYNC)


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
    options_cleared_after_bind(),
    executable_memfd(),
    refused_connection(),
    unix_messages(),
    reset_connection(),
    unanswered_connection(),
    fired_watches(),
    unnamed_files(),
    inotify(),
    posix_timers(),
    affinity_buffers_and_mode(),
    timerfds(),
    aio_events(),
    droppable_memory(),
    poll_without_descriptors(),
    seccomp_filters(),
]
for case in cases:
    next(case)
pause('migratable')
for case in cases:
    next(case, None)
