GETVAL, SEM_UNDO = 12, 0x1000
semaphores = libc.semget(0, 4, 0o600)


def add(amounts, flags):
    for index, amount in enumerate(amounts):
        assert libc.semop(semaphores, struct.pack("Hhh", index, amount, flags), 1) == 0


def values():
    return [libc.semctl(semaphores, index, GETVAL) for index in range(4)]


add([1, 0, 5, 32767], 0)
holder = os.fork()
if holder == 0:
    threading.Thread(target=time.sleep, args=[9999]).start()
    add([-1, 0, 3, -2], SEM_UNDO)
    add([0, 0, 1, 1], 0)
    time.sleep(9999)
while values() != [0, 0, 9, 32766]:
    time.sleep(0.01)
pause("migratable")

assert values() == [0, 0, 9, 32766], values()
os.kill(holder, signal.SIGKILL)
os.wait()
assert values() == [1, 0, 6, 32767], values()
