# Delays and drops the frames that leave through a link, until the standard input ends.
import collections, fcntl, os, random, select, struct, subprocess, sys, time

DELAY_SECONDS, LOSS = 0.002, 0.001
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x2, 0x1000

link = sys.argv[1]
tap = os.open('/dev/net/tun', os.O_RDWR)
fcntl.ioctl(tap, TUNSETIFF, struct.pack('16sH22x', b'relay', IFF_TAP | IFF_NO_PI))
setup = f"""
    ip link set relay up txqueuelen 10000
    tc qdisc add dev relay clsact
    tc filter add dev relay ingress u32 match u32 0 0 action mirred egress redirect dev {link}
    tc qdisc add dev {link} clsact
    tc filter add dev {link} egress pref 1 u32 match u32 0 0 indev relay classid 1:1
    tc filter add dev {link} egress pref 2 u32 match u32 0 0 action mirred egress redirect dev relay
"""
subprocess.check_call(['sh', '-ec', setup])
os.nice(-20)
print(flush=True)

frames, ready = collections.deque(), []
while sys.stdin not in ready:
    timeout = max(0, frames[0][0] - time.monotonic()) if frames else None
    ready, _, _ = select.select([tap, sys.stdin], [], [], timeout)
    if tap in ready and (frame := os.read(tap, 1 << 16)) and random.random() >= LOSS:
        frames.append((time.monotonic() + DELAY_SECONDS, frame))
    while frames and frames[0][0] <= time.monotonic():
        os.write(tap, frames.popleft()[1])

subprocess.check_call(['tc', 'qdisc', 'del', 'dev', link, 'clsact'])
