"""Has Dask's workers extend chains of hashes until /tmp/stop exists, and checks every result."""
import hashlib, os, sys, time
from distributed import Client


def extend(value, block):
    time.sleep(0.05)
    return hashlib.sha256(value + block).digest()


with Client(f"{sys.argv[1]}:8786") as client:
    workers = client.run(os.getpid)
    # Dask can't recompute scattered data, so it can't hide the loss of a worker.
    blocks = [os.urandom(1 << 20) for _ in range(8)]
    scattered = client.scatter(blocks)
    futures = expected = [b""] * len(blocks)

    count = 0
    while not os.path.exists("/tmp/stop"):
        futures = client.map(extend, futures, scattered)
        expected = list(map(extend, expected, blocks))
        assert client.gather(futures) == expected
        count += len(blocks)

    assert client.gather(scattered) == blocks, "the scattered data has changed"
    assert count > 0, "the migrations ended before the client had started"
    assert client.run(os.getpid) == workers, "a worker was restarted"
print(count, "results")
