import fcntl, os, time
own, shared = open('/own', 'w'), open('/lib/shared/lock', 'w')
fcntl.flock(own, fcntl.LOCK_EX)
while True:
    wanted = os.path.exists('/lib/shared/wanted')
    fcntl.lockf(shared, fcntl.LOCK_EX if wanted else fcntl.LOCK_UN)
    print('held' if wanted else 'free', flush=True)
    time.sleep(0.1)
