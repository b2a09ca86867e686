"""Spawns a child that blocks between vfork and exec, until somebody opens the FIFO to write."""

import os
import sys

os.mkfifo("fifo")
os.posix_spawn("/bin/cat", ["cat"], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, "fifo", 0, 0)])
sys.exit(os.wait()[1])
