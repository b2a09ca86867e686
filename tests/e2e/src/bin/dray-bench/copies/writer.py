"""Writes argv[1] MB per second with O_DSYNC. Every second, prints the achieved rate and the slowest 1 MB write in ms."""
import os, sys, time

rate = int(sys.argv[1])
file = os.open("/data/file", os.O_WRONLY | os.O_CREAT | os.O_DSYNC)
block = os.urandom(1_000_000)
written = 0
while True:
    began, slowest = time.monotonic(), 0.0
    for number in range(1, rate + 1):
        before = time.monotonic()
        os.pwrite(file, block, written % 256 * len(block))
        after = time.monotonic()
        slowest = max(slowest, after - before)
        written += 1
        time.sleep(max(0, began + number / rate - after))
    print(rate / (time.monotonic() - began), slowest * 1000, flush=True)
