IN_ATTRIB, IN_OPEN, IN_DONT_FOLLOW = 0x4, 0x20, 0x2000000

os.mkdir("/tmp/dir")
os.symlink("/tmp/target", "/tmp/dir/link")
queue = libc.inotify_init1(os.O_NONBLOCK)
for path in b"/tmp/dir/link", b"/etc/group":
    libc.inotify_add_watch(queue, path, IN_ATTRIB | IN_DONT_FOLLOW)
with open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as visits:
    libc.inotify_add_watch(visits.fileno(), b"/tmp/dir", IN_OPEN)
    pause("blocked")
    assert visits.read(99) is None, "the dry run has triggered a watch"

os.mknod("/tmp/target")
pause("migratable")

os.lchown("/tmp/dir/link", 1, 1)
assert struct.unpack("4i", os.read(queue, 99)) == (1, IN_ATTRIB, 0, 0)
assert libc.inotify_add_watch(queue, b"/tmp", IN_ATTRIB) == 3
