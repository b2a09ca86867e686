reader, writer = os.pipe()
waits = [
    lambda: libc.poll(struct.pack("ihh", reader, 1, 0), 1, -1),
    lambda: libc.poll(struct.pack("ihh", writer, 1, 0), 1, 9_999_000),
    lambda: libc.sleep(9999),
    lambda: any(iter(lambda: libc.usleep(900_000), None)),
    lambda: libc.epoll_wait(libc.epoll_create1(0), ctypes.create_string_buffer(12), 1, -1),
    lambda: libc.sem_timedwait(ctypes.create_string_buffer(32), struct.pack("qq", int(time.time()) + 9999, 0)),
]
children = [os.fork() or os._exit(wait()) for wait in waits]
threads = [threading.Thread(target=wait, daemon=True) for wait in waits]
for thread in threads:
    thread.start()
pause("migratable")

assert os.waitpid(-1, os.WNOHANG) == (0, 0) and all(thread.is_alive() for thread in threads)
os.write(writer, b"x")
assert os.wait() == (children[0], 1 << 8)
