# Reports success while one file is cached and the other is not, without reading either.
import ctypes, mmap, os, time

PAGES = 2048


def create(name, advice):
    file = os.open(name, os.O_RDWR | os.O_CREAT)
    os.write(file, os.urandom(PAGES << 12))
    os.fsync(file)
    os.posix_fadvise(file, 0, 0, advice)
    return mmap.mmap(file, 0)


def cached_pages(memory):
    resident = (ctypes.c_ubyte * PAGES)()
    ctypes.CDLL(None).mincore(ctypes.byref(ctypes.c_char.from_buffer(memory)), len(memory), resident)
    return sum(resident)


os.mkdir("/data/dir")
hot, cold = create("/data/dir/hot", os.POSIX_FADV_NORMAL), create("/data/cold", os.POSIX_FADV_DONTNEED)
while True:
    if cached_pages(hot) > PAGES // 2 > cached_pages(cold):
        print("good 0")
    time.sleep(0.2)
