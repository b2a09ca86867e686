import os, sys, time
first, more, rate = map(int, sys.argv[1:])
kept = [b'x' * (first << 20)]
print('started', flush=True)
while not os.path.exists('/go'): time.sleep(0.1)
for _ in range(more): kept.append(b'x' * (1 << 20)); time.sleep(1 / rate)
print('grown', flush=True)
time.sleep(9999)
