# Overwrites and deletes data on two volumes, and checks it against a copy in memory.
import itertools, os, random, time

# A larger buffer would be mapped next to the copy, all of which soft-dirty tracking would then count as dirty.
CHUNK = 32 << 10


def matches(file, content):
    return all(os.pread(file, CHUNK, at) == content[at : at + CHUNK] for at in range(0, len(content), CHUNK))


volumes = []
for name in ("/data", "/wal"):
    content, file = bytearray(os.urandom(32 << 20)), os.open(f"{name}/file", os.O_RDWR | os.O_CREAT)
    os.write(file, content)
    volumes.append((name, content, file))

for number in itertools.count(1):
    for name, content, file in volumes:
        offset, data = random.randrange(len(content) - 4096), os.urandom(4096)
        content[offset : offset + len(data)] = data
        os.pwrite(file, data, offset)
        with open(f"{name}/scratch", "wb") as scratch:
            scratch.write(data)
        os.fdatasync(file)
    time.sleep(PAUSE)
    if number % CHECK_EVERY == 0:
        print("good 0" if all(matches(file, content) for _, content, file in volumes) else "BAD")
