"""A parent and its child map different parts of one file at the same address, privately, and change the first page."""
import mmap, os, time

with open("/tmp/f", "wb") as file:
    file.write(b"A" * 4096 + b"B" * 4096 + b"C" * 4096)
fd = os.open("/tmp/f", os.O_RDONLY)
is_child = os.fork() == 0
mapped = mmap.mmap(fd, 8192, access=mmap.ACCESS_COPY, offset=4096 * is_child)
mapped[0] = 0
os.closerange(3, 9)  # As the dynamic loader does.
while True:
    is_right = mapped[4096:4097] == (b"C" if is_child else b"B")
    os.write(1, f"good {int(is_child)}\n".encode() if is_right else b"BAD page\n")
    time.sleep(0.1)
