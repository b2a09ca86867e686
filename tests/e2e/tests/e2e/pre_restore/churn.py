# Changes its mappings, descriptors, threads and children at random, and compares them with a model.
import random, traceback

PAGE, PAGES, ARENA = 4096, 128, 0x2000_0000_0000
MAP_FIXED, MREMAP_TO = 0x10, 3
words = {}  # The first word of each mapped page.
files = []  # A check that consumes a file, and the file's descriptors.
threads = []
children = {}  # The exit code that each will have.


def call(name, *arguments):
    result = getattr(libc, name)(*map(ctypes.c_long, arguments))
    assert result != -1, (name, ctypes.get_errno())


def address(page):
    return ARENA + page * PAGE


def word(page):
    return ctypes.c_uint64.from_address(address(page))


def some_pages():
    first = random.randrange(PAGES)
    return range(first, first + random.randint(1, 12))


def some_mapped_pages():
    return [page for page in some_pages() if page in words]


def map_pages():
    pages = some_pages()
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_FIXED
    call('mmap', address(pages[0]), len(pages) * PAGE, random.choice([1, 3]), flags, -1, 0)
    words.update(dict.fromkeys(pages, 0))


def unmap_pages():
    for page in some_mapped_pages():
        call('munmap', address(page), PAGE)
        del words[page]


def write_pages():
    protection = random.choice([1, 3, 3])
    for page in some_mapped_pages():
        call('mprotect', address(page), PAGE, 3)
        word(page).value = words[page] = random.randrange(4)
        call('mprotect', address(page), PAGE, protection)


def drop_pages():
    for page in some_mapped_pages():
        call('madvise', address(page), PAGE, mmap.MADV_DONTNEED)
        words[page] = 0


def move_pages():
    for page, to in zip(some_mapped_pages(), some_pages()):
        if page != to:
            call('mremap', address(page), PAGE, PAGE, MREMAP_TO, address(to))
            words[to] = words.pop(page)


def open_channel():
    data = random.randbytes(random.randint(1, 9000))
    ends = os.pipe() if random.randrange(2) else [end.detach() for end in socket.socketpair()]
    os.write(ends[1], data)
    files.append((lambda: os.read(ends[0], 10000) == data, ends))


def open_file():
    position = random.randrange(1 << 20)
    fd = os.open(sys.executable, os.O_RDONLY)
    twin = os.dup(fd)
    os.lseek(fd, position, os.SEEK_SET)
    files.append((lambda: os.lseek(fd, 1, 1) == os.lseek(twin, 0, 1) == position + 1, [fd, twin]))


def open_shared_memory():
    data = random.randbytes(3 * PAGE)
    memory = mmap.mmap(-1, len(data))
    memory.write(data)
    files.append((lambda: memory[:] == data, []))


def start_thread():
    stop = threading.Event()
    threads.append((stop, threading.Thread(target=stop.wait)))
    threads[-1][1].start()


def start_child():
    if os.getpid() != 1 or len(children) > 3:
        return
    code = random.randrange(2, 100)
    if pid := os.fork():
        children[pid] = code
        return

    for inherited in files, threads, children:
        inherited.clear()
    try:
        random.choice([os.setsid, os.setpgrp, os.getpid])()
        if random.randrange(3) == 0 and os.fork():
            time.sleep(random.random() / 4)
            os._exit(code)
        for _ in range(random.randrange(100)):
            step()
        if random.randrange(2):
            os.execv('/bin/sh', ['sh', '-c', f'sleep 0.2; exit {code}'])
        os._exit(code)
    finally:
        traceback.print_exc()
        os._exit(1)


def spawn_child():
    if os.getpid() == 1 and len(children) <= 3:
        # The child shares the memory until it has done all of these.
        delay = [(os.POSIX_SPAWN_OPEN, 0, '/dev/null', os.O_RDONLY, 0)] * random.randrange(300)
        children[os.posix_spawn('/bin/sh', ['sh', '-c', 'exit 2'], {}, file_actions=delay)] = 2


def reap_children():
    try:
        while (child := os.waitpid(-1, os.WNOHANG))[0]:
            code = os.waitstatus_to_exitcode(child[1])
            # Orphans have no entry.
            assert code == children.pop(child[0], code) > 1, child
    except ChildProcessError:
        assert not children


def step():
    memory = [map_pages, unmap_pages, write_pages, write_pages, drop_pages, move_pages]
    others = [open_channel, open_file, open_shared_memory, start_thread, start_child, spawn_child, reap_children]
    random.choice(memory + others)()
    time.sleep(0.005)

    assert {page: word(page).value for page in words} == words
    if len(files) > 10:
        is_intact, fds = files.pop(random.randrange(len(files)))
        assert is_intact()
        for fd in fds:
            os.close(fd)
    if len(threads) > 4:
        stop, thread = threads.pop(random.randrange(len(threads)))
        stop.set()
        thread.join()


print('reached migratable')
while not os.path.exists('/tmp/resume'):
    step()
os.remove('/tmp/resume')
