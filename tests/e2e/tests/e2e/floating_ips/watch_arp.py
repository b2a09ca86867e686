import select, socket as s, sys
p = s.socket(s.AF_PACKET, s.SOCK_RAW, s.htons(0x806)); p.bind(("eth0", 0)); own, ip = p.getsockname()[4], s.inet_aton(sys.argv[1])
request = b"\xff" * 6 + own + bytes.fromhex("08060001080006040001") + own + s.inet_aton("10.77.0.200") + bytes(6) + ip
owners = []
while sys.stdin not in (ready := select.select([sys.stdin, p], [], [], 0.02)[0]):
    if not ready: p.send(request); continue
    frame = p.recv(99)
    if frame[28:32] == ip and owners[-1:] != [frame[22:28]]:
        if not owners: print("ready")
        owners.append(frame[22:28])
print(len(owners))
