import fcntl
locked = open('/tmp/locked', 'w')
fcntl.flock(locked, fcntl.LOCK_EX)
sidecar, _ = socket.create_server(('127.0.0.1', 7000)).accept()
print('reached migratable')
for number, line in enumerate(sidecar.makefile()):
    assert int(line) == number
    time.sleep(0.001)
    if os.path.exists('/tmp/resume'): break
os.remove('/tmp/resume')
assert libc.flock(os.open('/tmp/locked', 0), fcntl.LOCK_EX | fcntl.LOCK_NB) == -1
