IP_MINTTL = 21

def connect_to_deaf_listener():
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)
    if (child := os.fork()) == 0:
        client = socket.socket()
        os._exit(client.connect_ex(listener.getsockname()) or client.getpeername() != listener.getsockname())

    while not open(f"/proc/{child}/syscall").read().startswith("42 "):
        time.sleep(0.01)
    return listener, child

def answer(listener):
    listener.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 0)
    return listener.accept()

# This handshake completes while its thread is stopped, as one may at the start of a freeze.
early, stopped = connect_to_deaf_listener()
os.kill(stopped, signal.SIGSTOP)
os.waitpid(stopped, os.WUNTRACED)
accepted = [answer(early)]
late, waiting = connect_to_deaf_listener()
pause("migratable")

os.kill(stopped, signal.SIGCONT)
assert (error := os.waitpid(stopped, 0)[1] >> 8) == 0, os.strerror(error)
assert os.waitpid(waiting, os.WNOHANG) == (0, 0)
accepted.append(answer(late))
assert (error := os.waitpid(waiting, 0)[1] >> 8) == 0, os.strerror(error)
