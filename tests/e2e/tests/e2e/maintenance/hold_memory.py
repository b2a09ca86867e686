import os
import sys
import time

mebibytes = int(sys.argv[1])
held = os.urandom(mebibytes << 20)
print("started", flush=True)
time.sleep(3600)
