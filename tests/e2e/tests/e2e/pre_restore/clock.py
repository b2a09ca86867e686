# Spends much of its time in the vDSO.
print('reached migratable')
last = 0
while not os.path.exists('/tmp/resume'):
    readings = [last] + [time.monotonic() for _ in range(1000)]
    assert readings == sorted(readings)
    last = readings[-1]
os.remove('/tmp/resume')

proxies = [line for line in open('/proc/self/maps') if line.split()[1:] == 'r-xp 00000000 00:00 0'.split()]
assert len(proxies) == 1, proxies
