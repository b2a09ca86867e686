import mmap, os, time
file = os.memfd_create('sparse')
os.ftruncate(file, 1 << 30), os.pwrite(file, b'file', 5 << 20)
memory = mmap.mmap(file, 1 << 30, mmap.MAP_PRIVATE)
memory[9 << 20] = 7
is_right = lambda: memory[5 << 20:(5 << 20) + 4] == b'file' and memory[9 << 20] == 7 and os.fstat(file).st_blocks < 1 << 15
while True: print('good 0' if is_right() else 'BAD holes'), time.sleep(0.1)
