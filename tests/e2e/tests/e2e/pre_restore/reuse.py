# After the last round, IDs pass from a process to another, to a thread, and from a thread to a process.
memory = mmap.mmap(-1, 1 << 20, mmap.MAP_PRIVATE)


def process(end):
    data = os.urandom(len(memory))
    if pid := os.fork():
        return pid, lambda: os.waitpid(pid, 0)[1]
    memory[:] = data
    os.read(end, 1)
    os._exit(memory[:] != data)


def thread(end):
    started = threading.Thread(target=os.read, args=(end, 1))
    started.start()
    return started.native_id, started.join


def generation(step, *kinds):
    # Leaves the low IDs to the test's own commands.
    while os.waitpid(os.fork() or os._exit(0), 0)[0] < 19:
        pass
    reader, writer = os.pipe()
    ids, joins = zip(*[start(reader) for start in kinds])
    assert ids == (20, 21, 22), ids
    pause(step)
    os.write(writer, bytes(len(kinds)))
    assert not any([join() for join in joins])


generation('old', process, process, thread)
pause('free')
generation('new', process, thread, process)
