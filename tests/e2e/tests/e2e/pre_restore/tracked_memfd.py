import itertools, mmap
fd = os.memfd_create('shared')
for _ in range(65): os.write(fd, b'1' * (1 << 20))
memory = mmap.mmap(fd, 0)
pause('filled')
os.pwrite(fd, b'x', 1)
for number in itertools.count():
    if number and not os.listxattr(fd): break  # No migration is tracking it.
    memory[0] = number
    pause(f'changed {number}')
