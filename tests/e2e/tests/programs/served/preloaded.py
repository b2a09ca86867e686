"""A WSGI application whose workers share 48 MiB with gunicorn's master. Each request checks a block."""
import multiprocessing, os, zlib

BLOCKS = [os.urandom(1 << 18) for _ in range(192)]
SUMS = [zlib.crc32(block) for block in BLOCKS]
requests, wrong, forks = (multiprocessing.Value("q") for _ in range(3))


def add(counter, amount):
    with counter.get_lock():
        counter.value += amount
        return counter.value


os.register_at_fork(before=lambda: add(forks, 1))


def application(environ, start_response):
    if environ["PATH_INFO"] == "/check":
        numbers = range(len(BLOCKS))
    else:
        numbers = [add(requests, 1) % len(BLOCKS)]
    add(wrong, sum(zlib.crc32(BLOCKS[number]) != SUMS[number] for number in numbers))

    body = f"requests {requests.value} wrong {wrong.value} forks {forks.value}".encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
