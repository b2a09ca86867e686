"""Changes its image's files, and holds what a migration could break. Answers each connection to its sockets with a report."""
import fcntl, hashlib, os, select, socket, stat

HOMES = ["/tmp", "/dev/shm", "/data"]
LIBRARY = os.path.dirname(os.__file__)
listeners, locked, fifos, large = [], [], [], []

open("/etc/passwd", "a").write("\n")
os.rename("/etc/group", "/tmp/group"), os.link("/tmp/group", "/etc/group")
os.rename(f"{LIBRARY}/json", "/tmp/json")
deleted = [os.open(f"{LIBRARY}/this.py", os.O_RDWR) for _ in range(2)]
os.unlink(f"{LIBRARY}/this.py")

for home in HOMES:
    for number in range(60):
        os.makedirs(f"{home}/{number % 7}", exist_ok=True)
        open(path := f"{home}/{number % 7}/{number}", "w").close()
        if number % 3:
            os.unlink(path)
    for name, lock in ("flock", fcntl.flock), ("lockf", fcntl.lockf):
        locked.append(open(f"{home}/{name}", "w"))
        lock(locked[-1], fcntl.LOCK_EX)
    large.append(open(f"{home}/large", "wb", 0))
    large[-1].write(b"x" * (4 << 20)), os.unlink(f"{home}/large")
    os.mkfifo(f"{home}/fifo")
    fifos.append(os.open(f"{home}/fifo", os.O_RDWR))
    os.write(fifos[-1], b"once")
    listeners.append(socket.create_server(f"{home}/socket", family=socket.AF_UNIX))


def report():
    for fifo in fifos:
        assert os.read(fifo, 99) == b"once"
        os.write(fifo, b"once")
    for file in locked:
        assert "lock:" in open(f"/proc/self/fdinfo/{file.fileno()}").read(), file
    assert os.path.sameopenfile(*deleted)

    paths = [f"{parent}/{name}" for top in [*HOMES, "/etc", "/usr/bin"] for parent, dirs, files in os.walk(top) for name in dirs + files]
    files = {path: os.lstat(path) for path in ["/", *sorted(paths)]}
    assert not any(name.startswith(".dray-deleted") for name in os.listdir("/"))
    inodes = [(path, stat.S_ISSOCK(file.st_mode) or file.st_ino) for path, file in files.items()]
    assert len({(file.st_dev, file.st_ino % 2**32) for file in files.values()}) == len({file[1:3] for file in files.values()})
    devices = list(dict.fromkeys(file.st_dev for file in files.values()))
    return f"{len(files)} {hashlib.sha256(repr(inodes).encode()).hexdigest()} on {devices}"


while True:
    for listener in select.select(listeners, [], [])[0]:
        with listener.accept()[0] as client:
            client.sendall(report().encode())
