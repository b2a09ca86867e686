"""Two threads append 160 KiB at a time to files on a volume, with fdatasync. At 80 MB, each file is verified and deleted."""
import itertools, os, struct, threading, time


def work(writer):
    for number in itertools.count():
        path = f"/data/{writer}.{number}"
        file = os.open(path, os.O_RDWR | os.O_CREAT)
        block = lambda at: struct.pack("iiq", writer + 1, number, at) * 256
        for at in range(0, 20000, 40):
            os.write(file, b"".join(map(block, range(at, at + 40))))
            os.fdatasync(file)
            time.sleep(0.005)
        bad = [at for at in range(20000) if os.pread(file, 4096, at * 4096) != block(at)]
        os.close(file)
        os.write(1, f"BAD {path}: {len(bad)} blocks from {bad[0]}\n".encode() if bad else f"good {writer}\n".encode())
        os.unlink(path)


for writer in range(2):
    threading.Thread(target=work, args=(writer,)).start()
