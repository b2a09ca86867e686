# Each page is written once, while a child that waits for a FIFO shares the memory.
PAGES = 8192
memory = bytearray(b'\1' * (PAGES << 12))
written = 0
is_done = False


def spawn():
    actions = ctypes.create_string_buffer(256)
    libc.posix_spawn_file_actions_addopen(actions, 0, b'/tmp/fifo', os.O_RDONLY, 0)
    assert libc.posix_spawn(None, b'/bin/true', actions, None, (ctypes.c_char_p * 2)(b'true'), None) == 0
    assert os.wait()[1] == 0


def write():
    global written
    while written < PAGES and not is_done:
        memory[written << 12] = 2
        written += 1
        time.sleep(0.001)


os.mkfifo('/tmp/fifo')
threads = [threading.Thread(target=work) for work in (spawn, write)]
for thread in threads:
    thread.start()
pause('spawning')

is_done = True
open('/tmp/fifo', 'w').close()
for thread in threads:
    thread.join()
pause('spawned')
assert memory.count(2) == written, (memory.count(2), written)
