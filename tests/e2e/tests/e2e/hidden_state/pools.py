import multiprocessing

pools = [multiprocessing.get_context(method).Pool(1) for method in ("fork", "spawn", "forkserver")]


def check_pools():
    for pool in pools:
        assert pool.map(abs, range(0, -100, -1)) == list(range(100))


def map_and_relink(path):
    """Does what sem_open(3) does, with a file that is still being sent when CRIU links it."""
    with open(path + ".new", "w+b") as file:
        file.write(b"x" * (16 << 20))
        file.flush()
        os.link(file.name, path)
        os.remove(file.name)
        return mmap.mmap(file.fileno(), 4096)


mappings = {path: map_and_relink(path) for path in ("/dev/shm/linked", "/tmp/linked")}
check_pools()
pause("migratable")

check_pools()
for path, mapping in mappings.items():
    mapping[:6] = b"shared"
    assert open(path, "rb").read(6) == b"shared", path
    assert os.stat(path).st_nlink == 1, path
