def zombie(code):
    """A negative code is a signal."""
    pid = os.fork()
    if pid == 0:
        if code < 0:
            os.kill(os.getpid(), -code)
        os._exit(code)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    return pid


codes = [0, 1, 127, 128, 155, 255, -9, -15, -40]
children = [zombie(code) for code in codes]
pause("no terminal")

# Terminals and zombies are restored by the same tracer.
if os.forkpty()[0] == 0:
    zombie(200)
    time.sleep(9999)
pause("migratable")

found = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in children]
assert found == codes, found
