import ctypes, os, time
libc = ctypes.CDLL(None)
print('size:', ctypes.c_uint.in_dll(libc, '__rseq_size').value > 0)
while True:
    for cpu in (cpus := os.sched_getaffinity(0)):
        os.sched_setaffinity(0, [cpu]), time.sleep(0.05)
        print('cpu:', libc.sched_getcpu() == cpu)
    os.sched_setaffinity(0, cpus)
