import itertools, mmap, os, time
open('/tmp/still', 'wb').write(b's' * (3 << 20))
private, shared, file = bytearray(4 << 20), mmap.mmap(-1, 1 << 20), os.open('/data/file', os.O_RDWR | os.O_CREAT)
for number in itertools.count(1):
    word = number.to_bytes(8, 'little')
    private[:], shared[:] = word * (len(private) // 8), word * (len(shared) // 8)
    os.pwrite(file, word * 512, number * 4096), os.fdatasync(file), time.sleep(0.02)
    if number % 10 == 0:
        written = b''.join(at.to_bytes(8, 'little') * 512 for at in range(number + 1))
        print('good 0' if os.pread(file, len(written), 0) == written else 'BAD volume')
