# Five processes share 48 MiB, under a limit that five copies would exceed.
import zlib

data = os.urandom(48 << 20)
checksum = zlib.crc32(data)
reader, writer = os.pipe()
for _ in range(4):
    if os.fork() == 0:
        os.read(reader, 1)
        os._exit(zlib.crc32(data) != checksum)

pause('migratable')

os.write(writer, bytes(4))
assert [os.wait()[1] for _ in range(4)] == [0] * 4
