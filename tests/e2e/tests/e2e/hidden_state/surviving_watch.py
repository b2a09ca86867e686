import ctypes, os, time

IN_ATTRIB, IN_DONT_FOLLOW = 0x4, 0x2000000

if os.fork() == 0:
    # Ending an exec command kills only its process group.
    os.setpgid(0, 0)
    os.symlink("/tmp/missing", "/tmp/link")
    libc = ctypes.CDLL(None)
    libc.inotify_add_watch(libc.inotify_init1(0), b"/tmp/link", IN_ATTRIB | IN_DONT_FOLLOW)
    print(flush=True)
    os.closerange(0, 3)

time.sleep(600)
