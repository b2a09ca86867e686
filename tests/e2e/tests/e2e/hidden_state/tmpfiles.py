import errno, fcntl

HOLE = 8 << 20
data = os.urandom(5 << 20)


def create(directory, flags):
    fd = os.open(directory, os.O_TMPFILE | flags, 0o640)
    os.fchown(fd, 12, 34)
    os.lseek(fd, HOLE, os.SEEK_SET)
    os.write(fd, data)
    fcntl.flock(fd, fcntl.LOCK_EX)
    return fd


files = {"/dev/shm": create("/dev/shm", os.O_RDWR)}
try:
    files["/tmp"] = create("/tmp", os.O_WRONLY)
except OSError as error:
    # overlayfs has O_TMPFILE since Linux 6.10.
    assert error.errno == errno.EOPNOTSUPP
never_linked = mmap.mmap(create("/dev/shm", os.O_RDWR | os.O_EXCL), 4096)

with mmap.mmap(files["/dev/shm"], 4096):
    pause("blocked")
with open(f"/proc/self/fd/{files['/dev/shm']}"):
    pause("opened twice")

reader, writer = os.pipe()
if os.fork() == 0:
    os.read(reader, 1)
    for fd in files.values():
        os.write(fd, b"child")
    os._exit(0)
pause("migratable")

os.write(writer, b"x")
os.wait()
for directory, fd in files.items():
    os.write(fd, b"parent")
    os.link(f"/proc/self/fd/{fd}", directory + "/named", src_dir_fd=fd)
    assert open(directory + "/named", "rb").read() == bytes(HOLE) + data + b"childparent"
    stat = os.fstat(fd)
    assert (stat.st_uid, stat.st_gid, stat.st_mode) == (12, 34, 0o100640), stat
    assert stat.st_blocks * 512 < HOLE, stat
