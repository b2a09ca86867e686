"""Keeps changing keys in memory that is inaccessible between their uses, as libsodium does."""
import ctypes, itertools, mmap, sys, time

SIZE = 1 << 16
mprotect = ctypes.CDLL(None).mprotect
program = open(sys.executable, "rb")
stores = [mmap.mmap(fd, SIZE, mmap.MAP_PRIVATE) for fd in (-1, program.fileno())]
key = lambda count: str(count).encode().ljust(SIZE, b".")

for count in itertools.count():
    for store in stores:
        address = ctypes.byref(ctypes.c_char.from_buffer(store))
        assert mprotect(address, SIZE, mmap.PROT_READ | mmap.PROT_WRITE) == 0
        assert count == 0 or store[:] == key(count - 1)
        store[:] = key(count)
        assert mprotect(address, SIZE, 0) == 0
    print(count, flush=True), time.sleep(0.5)
