"""Processes that are hard to migrate. The arguments name the functions to run.

Each function acquires a resource. A generator function then yields, and may check the resource on each iteration of the main loop.
"""
import ctypes, fcntl, itertools, mmap, os, resource, select, shutil, signal, socket, sqlite3, sys, threading, time

libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
BLOCK = bytes(range(256)) * 256
kept = []


def child(work):
    pid = os.fork()
    if pid == 0:
        try:
            work()
        finally:
            os._exit(1)
    return pid


def connection(host="127.0.0.1"):
    with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as server:
        return socket.create_connection(server.getsockname()[:2]), server.accept()[0]


def stream(host, pause):
    """Sends numbered blocks over loopback. If the reader pauses, the sender always has unsent data."""
    sender, receiver = connection(host)
    numbered = lambda: (number.to_bytes(8, "big") + BLOCK for number in itertools.count())
    child(lambda: any(sender.sendall(block) or time.sleep(pause) for block in numbered()))
    reader = receiver.makefile("rb")
    for number, block in enumerate(numbered()):
        assert reader.read(len(block)) == block
        if number % 50 == 0:
            yield


def loopback():
    asks, answers = connection()
    asks.sendall(b"last")
    asks.shutdown(socket.SHUT_WR)
    for _ in zip(stream("127.0.0.1", 0), stream("::1", 0), stream("127.0.0.1", 0.003)):
        answers.sendall(b"x")
        assert (asks.recv(1), answers.recv(9, socket.MSG_PEEK | socket.MSG_WAITALL)) == (b"x", b"last")
        yield


def locks():
    """A daemon has inherited a lock from a parent that has exited. Another lock is on a mapped file of the writable layer."""
    inherited, mapped = open("/tmp/inherited", "w"), open("/tmp/mapped", "w+")
    os.waitpid(child(lambda: fcntl.flock(inherited, fcntl.LOCK_EX)), 0)
    mapped.truncate(4096)
    kept.append(mmap.mmap(mapped.fileno(), 4096))
    fcntl.lockf(mapped, fcntl.LOCK_EX, 1, 120)
    while True:
        assert all("WRITE" in open(f"/proc/self/fdinfo/{file.fileno()}").read() for file in (inherited, mapped))
        yield


def closed_peers():
    pairs = [socket.socketpair(type=kind) for kind in (socket.SOCK_STREAM, socket.SOCK_SEQPACKET, socket.SOCK_DGRAM)]
    for _, peer in pairs:
        peer.send(b"last")
        peer.close()
    while True:
        assert all(end.recv(9, socket.MSG_PEEK) == b"last" for end, _ in pairs)
        yield


def spawns():
    """Three processes are nearly always in vfork(2): each child opens a FIFO before it calls exec."""
    def spawn(fifo):
        while True:
            pid = os.posix_spawn("/bin/true", ["true"], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, fifo, os.O_RDONLY, 0)])
            assert os.waitpid(pid, 0)[1] == 0

    def let_pass():
        for fifo in itertools.cycle(fifos):
            os.close(os.open(fifo, os.O_RDWR))
            time.sleep(0.02)

    fifos = [f"/tmp/fifo-{number}" for number in range(3)]
    for fifo in fifos:
        os.mkfifo(fifo)
        child(lambda: spawn(fifo))
    child(let_pass)
    while True:
        assert os.waitpid(-1, os.WNOHANG) == (0, 0)
        yield


def silent_client(seconds=7):
    """The client connects when /tmp/connect appears, and sends data when /tmp/speak appears."""
    server = socket.create_server(("127.0.0.1", 7070))
    server.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, seconds)
    child(lambda: (peer := server.accept()[0]).send(peer.recv(1)) and time.sleep(9999))
    while seconds < 60 and not os.path.exists("/tmp/connect"):
        yield
    client = socket.create_connection(("127.0.0.1", 7070))
    while not os.path.exists("/tmp/speak"):
        yield
    client.send(b"x")
    assert client.recv(1) == b"x"


def long_silence():
    return silent_client(600)


def closed_sender():
    sender, receiver = connection()
    sender.setblocking(False)
    sender.send(BLOCK * 64)
    sender.close()
    kept.append(receiver)


def databases():
    """SQLite keeps writing, and a connection from after a migration still waits for one from before it."""
    connect = lambda path: sqlite3.connect(path, timeout=0, isolation_level=None)
    old = {path: connect(path) for path in ("/tmp/journal.db", "/tmp/wal.db", "/dev/shm/wal.db", "/data/journal.db", "/data/wal.db")}
    for path, database in old.items():
        database.executescript(f"pragma synchronous = off; pragma journal_mode = {'wal' if 'wal' in path else 'delete'}; create table rows(number)")
    empty = connect("/tmp/empty.db")
    for count in itertools.count():
        for path, database in old.items():
            database.execute("begin immediate").execute("insert into rows values (?)", [count])
            new = connect(path)
            try:
                new.execute("begin immediate")
                raise AssertionError(f"two writers in {path}")
            except sqlite3.OperationalError as error:
                assert "locked" in str(error), error
            database.execute("commit")
            assert new.execute("select count(*) from rows").fetchone() == (count + 1,)
            new.close()
        if os.path.exists("/tmp/fill"):
            empty.execute("create table if not exists rows(number)").execute("insert into rows values (1)")
        yield


def cgroups():
    """Manages a cgroup subtree as systemd does, and can't lift its own limits. Freezes a cgroup while /tmp/freeze exists."""
    def write(name, value):
        with open(f"/sys/fs/cgroup/{name}", "w") as file:
            file.write(str(value))
    read = lambda path: open(path).read().strip()
    os.mkdir("/sys/fs/cgroup/init"), os.makedirs("/sys/fs/cgroup/user/unit"), os.mkdir("/sys/fs/cgroup/idle")
    worker = child(lambda: time.sleep(9999))
    write("init/cgroup.procs", 1), write("user/unit/cgroup.procs", worker), write("user/cgroup.max.depth", 3)
    controllers = read("/sys/fs/cgroup/cgroup.controllers")
    write("cgroup.subtree_control", " ".join("+" + name for name in controllers.split()))
    os.chown("/sys/fs/cgroup/user/cgroup.procs", 7, 8), os.setxattr("/sys/fs/cgroup/user", "user.id", b"\0x")
    events, watches = open("/sys/fs/cgroup/idle/cgroup.events"), libc.inotify_init1(os.O_NONBLOCK)
    libc.inotify_add_watch(watches, b"/sys/fs/cgroup/idle/cgroup.events", 2)
    pressure = select.poll()
    if os.path.exists("/sys/fs/cgroup/init/memory.pressure"):
        kept.append(os.open("/sys/fs/cgroup/init/memory.pressure", os.O_RDWR))
        os.write(kept[-1], b"some 200000 2000000\0"), pressure.register(kept[-1], select.POLLERR)
    while True:
        assert not pressure.poll(0)
        if os.path.exists("/tmp/hide"):
            os.chdir("/sys/fs/cgroup"), os.mkdir("x" * 4090), os.remove("/tmp/hide")
        assert [read(f"/proc/{pid}/cgroup").split("::")[-1] for pid in (1, worker)] == ["/init", "/user/unit"]
        assert [read(f"/sys/fs/cgroup/{name}") for name in ("user/cgroup.max.depth", "cgroup.subtree_control")] == ["3", controllers]
        assert os.stat("/sys/fs/cgroup/user/cgroup.procs")[4:6] == (7, 8) and os.getxattr("/sys/fs/cgroup/user", "user.id") == b"\0x"
        assert not any(os.access(f"/sys/fs/cgroup/{name}", os.W_OK) for name in ("cgroup.freeze", "cgroup.max.descendants", "memory.max"))
        assert os.pread(events.fileno(), 11, 0) == b"populated 0"
        write("idle/cgroup.freeze", int(os.path.exists("/tmp/freeze")))
        yield


def packet_pipe():
    os.pipe2(os.O_DIRECT)


def mapped_socket():
    kept.append(connection())
    libc.mmap(None, ctypes.c_size_t(4096), mmap.PROT_READ, mmap.MAP_SHARED, kept[-1][0].fileno(), ctypes.c_long(0))


def shared_memory():
    CLONE_VM = 0x100
    kept.append(ctypes.create_string_buffer(65536))
    libc.clone(libc.pause, ctypes.byref(kept[-1], 65000), CLONE_VM | signal.SIGCHLD, None)


def netlink():
    kept.append(socket.socket(socket.AF_NETLINK, socket.SOCK_RAW))
    # An empty message that asks for an acknowledgement.
    kept[-1].send(bytes([16, 0, 0, 0, 1, 0, 5, 0]) + bytes(8))


def terminal():
    terminals = [os.open("/dev/ptmx", os.O_RDWR) for _ in range(1002)]
    for fd in terminals[:-1]:
        os.close(fd)


def message_queue():
    libc.mq_open(b"/queue", os.O_CREAT | os.O_RDWR, 0o600, None)


def tracer():
    PTRACE_SEIZE = 0x4206
    libc.ptrace(PTRACE_SEIZE, child(signal.pause), None, None)


def signals():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])
    for _ in range(10_001):
        signal.pthread_kill(threading.get_ident(), signal.SIGRTMIN)


def no_files(limit=0):
    # The limit also caps a user's in-flight SCM_RIGHTS descriptors, and other tests' tasks share the root UID, so switch users.
    child(lambda: os.setuid(4711) or os.closerange(3, 99) or resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit)) or signal.pause())


def few_files():
    no_files(7)


def deleted_watch(path="/tmp/watched"):
    kept.append(open(path, "w"))
    libc.inotify_add_watch(libc.inotify_init(), path.encode(), 2)
    os.remove(path)


def watch_in_volume():
    deleted_watch("/data/watched")


def in_volume():
    rows = sqlite3.connect("/data/rows.db")
    rows.execute("create table rows(number)")
    while True:
        rows.executescript("pragma synchronous=off; insert into rows values(1)")
        yield


def named_sender():
    receiver, sender = (socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(2))
    receiver.bind("/tmp/receiver"), sender.bind("/tmp/sender"), sender.sendto(b"x", "/tmp/receiver")
    while True:
        assert receiver.recvfrom(1, socket.MSG_PEEK) == (b"x", "/tmp/sender")
        yield


def urgent_byte():
    sender, receiver = connection()
    sender.send(b"!", socket.MSG_OOB), select.select([], [], [receiver])
    while True:
        assert receiver.recv(1, socket.MSG_OOB | socket.MSG_PEEK) == b"!"
        yield


def unused_fifo():
    """A FIFO that has never had a writer does not report EOF."""
    os.mkfifo("/tmp/fifo")
    reader = os.open("/tmp/fifo", os.O_NONBLOCK)
    while True:
        assert not any(select.select([reader], [], [], 0))
        yield


def hard_links():
    """Two processes run one binary through different hard links, as in Docker's busybox image."""
    shutil.copy(sys.executable, "/tmp/one"), os.link("/tmp/one", "/tmp/two")
    for name in "/tmp/one", "/tmp/two":
        os.posix_spawn(name, [sys.executable, "-Sc", "import signal; signal.pause()"], {})


def dotnet_watch():
    IN_MODIFY, IN_EXCL_UNLINK = 2, 1 << 26
    assert libc.inotify_add_watch(libc.inotify_init(), b"/usr", IN_MODIFY | IN_EXCL_UNLINK) > 0


def busy_watch():
    """Watches directories of its volume, and writes there, so that freezing the volume takes a while."""
    os.mkdir("/data/conf")
    for _ in range(100):
        watching = libc.inotify_init()
        assert libc.inotify_add_watch(watching, b"/data/conf", 2) > 0
    log = os.open("/data/log", os.O_WRONLY | os.O_CREAT)
    for number in itertools.count():
        os.pwrite(log, os.urandom(100_000), number % 50 * 100_000)
        with open("/data/conf/file", "w") as file:
            file.write("x")
        assert select.select([watching], [], [], 5)[0] and os.read(watching, 4096)
        yield


def open_namespaces():
    kinds = ["net", "uts", "ipc", "mnt", "pid", "user"]
    opened = {kind: os.open(f"/proc/self/ns/{kind}", os.O_RDONLY) for kind in kinds}
    while True:
        assert all(os.readlink(f"/proc/self/fd/{fd}") == os.readlink(f"/proc/self/ns/{kind}") for kind, fd in opened.items())
        yield


def exited_main_thread():
    child(lambda: threading.Thread(target=time.sleep, args=[9999]).start() or libc.syscall(60, 0))


def executable_open_as_path():
    """As systemd has its executor."""
    kept.append(os.open("/bin/busybox", os.O_PATH))
    os.posix_spawn("/bin/sleep", ["sleep", "9999"], {})


def replaced_link():
    os.remove("/dev/stdout"), os.symlink("/proc/1/fd/1", "/dev/stdout")


def jailed_listener():
    """Only a chrooted process holds the listening socket, whose file was renamed, as in HAProxy."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("/tmp/draft"), listener.listen(), os.rename("/tmp/draft", "/tmp/admin")
        child(lambda: os.chroot("/usr") or any(listener.accept()[0].close() for _ in itertools.count()))
    while True:
        with socket.socket(socket.AF_UNIX) as client:
            client.connect("/tmp/admin"), client.recv(1)
        yield


def thread_of_32_bits():
    """The code is: push 0x23; push PAGE + 9; retfq; and then a loop."""
    PAGE = 0x10000
    libc.mmap(ctypes.c_void_p(PAGE), 4096, 7, 0x32, -1, 0)
    ctypes.memmove(PAGE, bytes.fromhex("6a23 6809000100 48cb f390 ebfc"), 13)
    threading.Thread(target=ctypes.CFUNCTYPE(None)(PAGE)).start()


def pending_stop():
    pid = child(signal.pause)
    os.kill(pid, signal.SIGSTOP), os.waitpid(pid, os.WUNTRACED), os.kill(pid, signal.SIGTSTP)


def forged_vdso():
    """Makes a vDSO symbol point outside the vDSO."""
    libc.getauxval.restype = ctypes.c_void_p
    vdso = libc.getauxval(33)
    offset = ctypes.cast(ctypes.CDLL("linux-vdso.so.1")["__vdso_getcpu"], ctypes.c_void_p).value - vdso
    with open("/proc/self/mem", "wb") as memory:
        os.pwrite(memory.fileno(), ctypes.string_at(vdso, 2048).replace(offset.to_bytes(8, "little"), b"\xf0" * 8), vdso)


def socket_behind_link(owner=0):
    os.symlink("../usr/./lib", "/tmp/run"), os.lchown("/tmp/run", owner, 0)
    kept.append(socket.socket(socket.AF_UNIX))
    kept[-1].bind("/tmp/run/socket")


def socket_behind_users_link():
    socket_behind_link(1000)


def late_pipe():
    while not os.path.exists("/tmp/pipe"):
        yield
    packet_pipe()


def lock_files():
    """While /tmp/lock exists, holds lock files that name this process as filelock's SoftFileLock and as psutil do."""
    while True:
        while not os.path.exists("/tmp/lock"):
            yield
        ticks = int(open("/proc/self/stat").read().split()[21])
        boot_id = int(open("/proc/sys/kernel/random/boot_id").read().replace("-", ""), 16)
        boot_time = int(open("/proc/stat").read().split("btime")[1].split()[0])
        starts = {"/data/soft.lock": boot_id << 64 | ticks, "/tmp/psutil.pid": ticks / 100 + boot_time}
        held = {path: os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) for path in starts}
        for path, fd in held.items():
            os.write(fd, f"{os.getpid()}\nhost\n{starts[path]}\n".encode())
        while os.path.exists("/tmp/lock"):
            yield
        for path, fd in held.items():
            os.unlink(path), os.close(fd)


def closed_lock_files():
    """Names this process in closed files once /tmp/lock exists. The search must not break the leases on files of such names."""
    text = f"{os.getpid()} {open('/proc/self/stat').read().split()[21]}\n"
    for path in "/tmp/leased.lock", "/data/leased.lock":
        kept.append(os.open(path, os.O_RDWR | os.O_CREAT))
        os.write(kept[-1], text.encode()), fcntl.fcntl(kept[-1], fcntl.F_SETLEASE, fcntl.F_WRLCK)
    while not os.path.exists("/tmp/lock"):
        yield
    for path in "/tmp/app.pid", "/dev/shm/LOCK", "/data/db.filelock/claims/held":
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w") as file:
            file.write(text)


def watch_for_reads():
    """Once /tmp/lock exists, fails if anybody has opened or listed the volume."""
    watch, IN_ACCESS, IN_OPEN = libc.inotify_init(), 0x01, 0x20
    assert libc.inotify_add_watch(watch, b"/data", IN_ACCESS | IN_OPEN) > 0
    while not os.path.exists("/tmp/lock"):
        yield
    assert not select.select([watch], [], [], 0)[0]
    os.close(watch)


def deleted_files():
    """Large deleted files in the writable layer and in a tmpfs, each open twice and partly mapped."""
    PAGE, PAGES, files = 4096, 2048, []
    for path in "/tmp/deleted", "/dev/shm/deleted":
        fd, second = os.open(path, os.O_RDWR | os.O_CREAT, 0o640), os.open(path, os.O_RDONLY)
        os.remove(path), os.fchown(fd, 7, 8), os.write(fd, b"\1" * PAGES * PAGE), os.ftruncate(fd, PAGES * PAGE + 5)
        files.append((path, fd, second, mmap.mmap(fd, 1024 * PAGE)))
    versions, before = [1] * PAGES, [os.listdir(path) for path in ("/", "/dev/shm")]
    for step in itertools.count(1):
        for page in range(step % 97, PAGES, 97):
            versions[page], at, data = step % 7, page * PAGE, bytes([step % 7]) * PAGE
            for _, fd, _, window in files:
                os.pwrite(fd, data, at) if page >= 1024 else window.__setitem__(slice(at, at + PAGE), data)
        expected = b"".join(bytes([version]) * PAGE for version in versions) + bytes(5)
        for path, fd, second, _ in files:
            stat = os.stat(fd)
            assert os.pread(second, 1 << 25, 0) == expected and os.readlink(f"/proc/self/fd/{fd}") == path + " (deleted)"
            assert (stat.st_mode, stat.st_nlink, stat.st_uid, stat.st_gid) == (0o100640, 0, 7, 8)
        assert [sorted(os.listdir(path)) for path in ("/", "/dev/shm")] == list(map(sorted, before))
        yield


def huge_pages():
    """Shared, private and memfd huge pages, of which some stay untouched."""
    SIZE, MAP_HUGETLB, fd = 16 << 20, 0x40000, os.memfd_create("huge", os.MFD_HUGETLB)
    os.ftruncate(fd, SIZE)
    areas = [mmap.mmap(-1, SIZE, flags=kind | MAP_HUGETLB) for kind in (mmap.MAP_SHARED, mmap.MAP_PRIVATE)] + [mmap.mmap(fd, SIZE)]
    expected = bytearray(b"\1" * (12 << 20))
    for area in areas:
        area[:len(expected)] = expected
    for step in itertools.count(1):
        for at in range(step % 97 * 4096, len(expected), 97 * 4096):
            for area in areas + [expected]:
                area[at:at + 4096] = bytes([step % 7]) * 4096
        assert all(area[:len(expected)] == expected for area in areas)
        yield


def memfds():
    """Large shared memory of every shape. Each page is filled with its version, and some change in every iteration."""
    PAGE, PAGES = 4096, 4096
    heap, sealed, shrinking = (os.memfd_create(name, os.MFD_ALLOW_SEALING) for name in ("heap", "heap", "shrinking"))
    for fd in heap, sealed:
        os.write(fd, b"\1" * PAGES * PAGE)
    seals = fcntl.F_SEAL_WRITE | fcntl.F_SEAL_GROW
    fcntl.fcntl(sealed, fcntl.F_ADD_SEALS, seals), os.fchmod(sealed, 0o640), os.fchown(sealed, 7, 8)
    reopened = os.open(f"/proc/self/fd/{heap}", os.O_RDONLY)
    window, anonymous = mmap.mmap(heap, 1024 * PAGE, offset=1024 * PAGE), mmap.mmap(-1, PAGES * PAGE)
    private = mmap.mmap(sealed, 2 * PAGE, flags=mmap.MAP_PRIVATE)
    anonymous[:], private[0], versions = b"\1" * PAGES * PAGE, 9, [1] * PAGES
    os.lseek(reopened, 17, os.SEEK_SET)
    child(lambda: any(os.pwrite(shrinking, BLOCK * 96, 0) and time.sleep(0.05) or os.ftruncate(shrinking, 5) for _ in itertools.count()))
    for step in itertools.count(1):
        for page in range(step % 97, PAGES, 97):
            versions[page] = step % 7
            at, data = page * PAGE, bytes([step % 7]) * PAGE
            anonymous[at:at + PAGE] = data
            if not 1024 <= page < 2048:
                os.pwrite(heap, data, at)
            elif step % 7:
                window[at - 1024 * PAGE:at - 1023 * PAGE] = data
            else:
                window.madvise(mmap.MADV_REMOVE, at - 1024 * PAGE, PAGE)
        expected = b"".join(bytes([version]) * PAGE for version in versions)
        assert os.pread(reopened, 1 << 25, 0) == expected == anonymous[:]
        assert os.pread(sealed, 1 << 25, 0) == b"\1" * PAGES * PAGE and private[:2] == b"\x09\1"
        assert [os.lseek(fd, 0, os.SEEK_CUR) for fd in (heap, reopened)] == [PAGES * PAGE, 17]
        assert (fcntl.fcntl(sealed, fcntl.F_GET_SEALS), os.stat(sealed)[0:1] + os.stat(sealed)[4:6]) == (seals, (0o100640, 7, 8))
        assert os.readlink(f"/proc/self/fd/{heap}") == "/memfd:heap (deleted)" and os.waitpid(-1, os.WNOHANG) == (0, 0)
        yield


def zombies(count=3000):
    """Leaves zombies until /tmp/reap appears."""
    children = [os.posix_spawn("/bin/true", ["true"], {}) for _ in range(count)]
    while not os.path.exists("/tmp/reap"):
        yield
    for pid in children:
        os.waitpid(pid, 0)


def sleepers():
    for _ in range(100):
        os.posix_spawn("/bin/sleep", ["sleep", "9999"], {})


def queue_until_closed():
    queue = libc.mq_open(b"/queue", os.O_CREAT | os.O_RDWR, 0o600, None)
    while not os.path.exists("/tmp/close"):
        yield
    os.close(queue), libc.mq_unlink(b"/queue")


def deleted_root():
    os.chdir("/tmp"), os.mkdir("jail"), os.chroot("jail"), os.rmdir("jail")


checks = [globals()[name]() or iter(()) for name in sys.argv[1:]]
for number in itertools.count():
    for check in checks:
        next(check, None)
    print(number, flush=True)
    time.sleep(0.1)
