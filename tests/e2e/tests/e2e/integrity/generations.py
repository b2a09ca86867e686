# Numbers its writes to two volumes. At the start, checks that they hold the last writes of one moment.
import itertools, os, time

SLOTS, STRIDE = 256, 77
files = [os.open(f"/{name}/file", os.O_RDWR | os.O_CREAT | os.O_DSYNC) for name in ("data", "wal")]


def place(number):
    return files[number % 2], number * STRIDE % SLOTS << 16


found = sorted(int(os.pread(file, 16, offset) or 0) for file, offset in map(place, range(SLOTS)))
if found[-1]:
    print("good snapshot" if found == list(range(found[0], found[0] + SLOTS)) else f"BAD {found}")

for number in itertools.count(found[-1] + 1):
    file, offset = place(number)
    os.pwrite(file, b"%16d" % number, offset)
    time.sleep(0.002)
    if number % SLOTS == 0:
        print("good 0")
