"""200 threads pass a token around a ring and count the hops. Additional threads each serve one HTTP connection."""
import queue
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

THREADS = 200
inboxes = [queue.Queue() for _ in range(THREADS)]
own = threading.local()
hops = [0] * THREADS
wrong = []


def member(number):
    own.number = number
    while True:
        token = inboxes[number].get()
        if token % THREADS != own.number or own.number != number:
            wrong.append((number, token))
        hops[number] += 1
        inboxes[(number + 1) % THREADS].put(token + 1)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    requests = 0
    lock = threading.Lock()

    def do_GET(self):
        with Handler.lock:
            Handler.requests += 1
        spread = max(hops) - min(hops)
        ring = sum(thread.name.startswith("ring") for thread in threading.enumerate())
        text = f"threads {ring} requests {Handler.requests} spread {spread} wrong {len(wrong)}\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *arguments):
        pass


for number in range(THREADS):
    threading.Thread(target=member, args=(number,), name=f"ring {number}", daemon=True).start()
inboxes[0].put(0)
ThreadingHTTPServer.request_queue_size = 256
ThreadingHTTPServer(("0.0.0.0", 8080), Handler).serve_forever()
