import socket as s, threading, time
def run(f, *a): threading.Thread(target=f, args=a, daemon=True).start()
def talk(c, who):
    while c.recv(99): c.sendall(who[0].encode())
def tcp(port):
    l = s.create_server(("", port))
    while True: run(talk, *l.accept())
def udp(port):
    u = s.socket(type=s.SOCK_DGRAM); u.bind(("", port))
    while True: who = u.recvfrom(9999)[1]; u.sendto(who[0].encode().ljust(2000), who)
for port in 7000, 7001, 40000: run(tcp, port); run(udp, port)
def echo(c):
    while data := c.recv(99): c.send(data)
while True:
    try: c = s.create_connection(("10.77.0.200", 9000), 1); break
    except OSError: time.sleep(0.2)
c.settimeout(None); run(echo, c)
u = s.socket(type=s.SOCK_DGRAM); u.connect(("10.77.0.200", 9000)); u.send(b"hello"); run(echo, u)
time.sleep(3600)
