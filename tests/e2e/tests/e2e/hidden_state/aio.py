IO_SETUP, IO_GETEVENTS, IO_SUBMIT = 206, 208, 209
READ, POLL = 0, 5
SIZE = 4 << 20

context = ctypes.c_ulong()
assert libc.syscall(IO_SETUP, 8, ctypes.byref(context)) == 0


def submit(command, fd, buffer, size=0, offset=0):
    request = struct.pack("16xHhIQQq16x", command, 0, fd, buffer, size, offset)
    assert libc.syscall(IO_SUBMIT, context, 1, ctypes.byref(ctypes.c_char_p(request))) == 1


def result():
    event = ctypes.create_string_buffer(32)
    while libc.syscall(IO_GETEVENTS, context, 1, 1, event, None) != 1:
        pass
    return struct.unpack("4q", event)[2]


def read_until(stop):
    fd = os.open("/tmp/blocks", os.O_RDONLY | os.O_DIRECT)
    buffer = mmap.mmap(-1, SIZE, mmap.MAP_PRIVATE)
    address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    while not stop.is_set():
        for index, block in enumerate(blocks):
            submit(READ, fd, address, SIZE, index * SIZE)
            assert result() == SIZE and buffer[::512] == block[::512]


counter = os.eventfd(0)
submit(POLL, counter, 1)
pause("blocked")

os.eventfd_write(counter, 1)
result()
blocks = [b"a" * SIZE, b"b" * SIZE]
with open("/tmp/blocks", "wb") as file:
    file.writelines(blocks)
stop = threading.Event()
reader = threading.Thread(target=read_until, args=[stop])
reader.start()
pause("migratable")

stop.set()
reader.join()
