import hashlib, itertools, math, time
compute = lambda: hashlib.sha512(bytes(bytearray(str(math.sin(1) + math.exp(2)).encode() * 999))).digest()
first = compute()
for count in itertools.count():
    assert compute() == first
    print(count, flush=True), time.sleep(0.5)
