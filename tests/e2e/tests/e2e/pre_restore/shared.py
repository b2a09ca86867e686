# Changes large shared memory between the last round and the freeze, each file in one other way.
import fcntl, mmap

SIZE, PAGE, AT = 64 << 20, 4096, 10 << 20
MREMAP_MAYMOVE = 1
libc.mremap.restype = ctypes.c_void_p


def store(fd, memory):
    memory[AT : AT + PAGE] = bytes(PAGE)


def read_into(fd, memory):
    open('/dev/zero', 'rb', 0).readinto(memoryview(memory)[AT : AT + PAGE])


def store_and_drop(fd, memory):
    store(fd, memory)
    memory.madvise(mmap.MADV_DONTNEED)


def store_drop_and_load(fd, memory):
    store_and_drop(fd, memory)
    assert memory[AT] == 0


def free_page_table(fd, memory):
    memory[AT - (3 << 20) : AT + (3 << 20)] = memory[AT - (3 << 20) : AT + (3 << 20)]
    store_and_drop(fd, memory)


def write(fd, memory):
    os.pwrite(fd, bytes(PAGE), AT)


def punch(fd, memory):
    memory.madvise(mmap.MADV_REMOVE, AT, PAGE)


def map_briefly(fd, memory):
    with mmap.mmap(fd, PAGE, offset=AT) as other:
        other.write(bytes(PAGE))


def map_without_atime(fd, memory):
    fcntl.fcntl(fd, fcntl.F_SETFL, os.O_NOATIME)
    map_briefly(fd, memory)
    fcntl.fcntl(fd, fcntl.F_SETFL, 0)


def map_and_restore_times(fd, memory):
    before = os.stat(fd)
    map_briefly(fd, memory)
    os.utime(fd, ns=(before.st_atime_ns, before.st_mtime_ns))


def write_and_restore_attributes(fd, memory):
    before = {name: os.getxattr(fd, name) for name in os.listxattr(fd)}
    write(fd, memory)
    for name, value in before.items():
        os.setxattr(fd, name, value)


def reopen_briefly(fd, memory):
    other = os.open(f'/proc/self/fd/{fd}', os.O_RDWR | os.O_NOATIME)
    map_briefly(other, memory)
    os.close(other)


def alias_briefly(fd, memory):
    page = ctypes.byref(ctypes.c_char.from_buffer(memory, AT))
    alias = ctypes.c_void_p(libc.mremap(page, 0, PAGE, MREMAP_MAYMOVE))
    ctypes.memset(alias, 0, PAGE)
    libc.munmap(alias, PAGE)


def fork_briefly(fd, memory):
    if os.fork() == 0:
        store(fd, memory)
        os._exit(0)
    os.wait()


def create():
    fd = os.memfd_create('shared')
    os.posix_fallocate(fd, 0, SIZE)
    os.pwrite(fd, b'\1' * 2 * PAGE, AT)
    return fd, mmap.mmap(fd, SIZE)


# A fork affects all files, so it has a migration of its own.
others = [store, read_into, store_and_drop, store_drop_and_load, free_page_table]
others += [write, punch, map_briefly, map_without_atime, alias_briefly]
others += [map_and_restore_times, write_and_restore_attributes, reopen_briefly]
for number, changes in enumerate([others, [fork_briefly]]):
    files = {change: create() for change in changes}
    if fork_briefly in files:
        # With direct I/O, all of this file counts as written at first.
        sparse, direct = create(), os.open('/tmp/direct', os.O_RDWR | os.O_CREAT | os.O_DIRECT)
        os.ftruncate(sparse[0], 1 << 46)
    pause(f'filled {number}')

    for change, (fd, memory) in files.items():
        assert os.listxattr(fd) or not IS_TRACKED, f'{change} is not tracked'
    for change, (fd, memory) in files.items():
        change(fd, memory)
    pause(f'changed {number}')

    for change, (fd, memory) in files.items():
        assert memory[AT : AT + 2 * PAGE] == bytes(PAGE) + b'\1' * PAGE, change
        os.close(fd)
pause('checked')
