"""Prints how much is left of memory that a fork wipes, and of memory that it doesn't."""

import mmap
import time

MADV_WIPEONFORK = 18
SIZE = 4 << 20

wiped = mmap.mmap(-1, SIZE, flags=mmap.MAP_PRIVATE)
kept = mmap.mmap(-1, SIZE, flags=mmap.MAP_PRIVATE)
wiped.madvise(MADV_WIPEONFORK)
for memory in (wiped, kept):
    memory.write(b"x" * SIZE)

while True:
    print(f"marked {wiped[:].count(b'x') / SIZE}, other {kept[:].count(b'x') / SIZE}.")
    time.sleep(0.2)
