IN_ATTRIB, IN_DONT_FOLLOW = 0x4, 0x2000000

os.symlink("/tmp/target", "/tmp/link")
queue = libc.inotify_init1(os.O_NONBLOCK)
for path in b"/tmp/link", b"/etc/group":
    libc.inotify_add_watch(queue, path, IN_ATTRIB | IN_DONT_FOLLOW)
pause("blocked")

os.mknod("/tmp/target")
pause("migratable")

os.lchown("/tmp/link", 1, 1)
assert struct.unpack("4i", os.read(queue, 99)) == (1, IN_ATTRIB, 0, 0)
assert libc.inotify_add_watch(queue, b"/tmp", IN_ATTRIB) == 3
