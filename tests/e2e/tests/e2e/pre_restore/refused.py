import fcntl, subprocess, tempfile
from socket import AF_INET, AF_UNIX, SOCK_DGRAM

os.chdir('/tmp')
with socket.socket(AF_UNIX, SOCK_DGRAM) as log, socket.socket(AF_UNIX, SOCK_DGRAM) as client:
    log.bind('/tmp/log')
    client.connect('/tmp/log')
    log.close()
    pause('Unix connection')

with socket.create_server('relative.sock', family=AF_UNIX):
    pause('relative.sock')

with socket.socket(AF_INET, SOCK_DGRAM) as member:
    member.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, bytes([239, 1, 1, 1, 127, 0, 0, 1]))
    pause('mc_list')

signal.signal(signal.SIGIO, signal.SIG_IGN)
with open('leased', 'w') as leased:
    fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    assert libc.open(b'leased', os.O_WRONLY | os.O_NONBLOCK) == -1
    pause('leases')

with subprocess.Popen('echo 3 >/proc/self/loginuid; echo; read end', shell=True, stdin=-1, stdout=-1) as login:
    login.stdout.readline()
    pause('login')

files = [tempfile.TemporaryFile() for _ in range(150)]
pause('limit of open files')
del files

os.rename('/app', '/old')
os.makedirs('/app/cache')
pause('moved away')
os.removedirs('/app/cache')
os.rename('/old', '/app')

with socket.socket(AF_UNIX) as inherited:
    inherited.bind('/tmp/inherited')
    if os.fork() == 0:
        inherited.listen()
        os._exit(0)
    os.wait()
    pause('exited listener')

listener = socket.create_server('/tmp/server', family=AF_UNIX)
client = socket.socket(AF_UNIX)
if os.fork() == 0:
    client.connect('/tmp/server')
    os._exit(0)
os.wait()
server, _ = listener.accept()
pause('exited client')
assert struct.unpack('3i', server.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0] != os.getpid()
