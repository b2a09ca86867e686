"""Runs one cell that computes a chain of hashes until /tmp/stop exists, and checks all of its output."""
import hashlib, json, os, sys, urllib.request, uuid
import websocket

CELL = """
import hashlib
value = b""
while True:
    value = hashlib.pbkdf2_hmac("sha256", value, b"salt", 100_000)
    print(value.hex(), flush=True)
"""


def post(path):
    return urllib.request.urlopen(f"http://{sys.argv[1]}:8888/api/kernels{path}?token=secret", b"{}").read()


def execute(code):
    """Yields the lines that the code prints."""
    header = {"msg_id": uuid.uuid4().hex, "msg_type": "execute_request", "session": "test", "version": "5.3"}
    content = {"code": code, "silent": False, "stop_on_error": False}
    socket.send(json.dumps({"header": header, "parent_header": {}, "metadata": {}, "channel": "shell", "content": content}))
    text = ""
    while True:
        message = json.loads(socket.recv())
        if message["msg_type"] == "stream" and message["parent_header"].get("msg_id") == header["msg_id"]:
            *lines, text = (text + message["content"]["text"]).split("\n")
            yield from lines


kernel = json.loads(post(""))["id"]
socket = websocket.create_connection(f"ws://{sys.argv[1]}:8888/api/kernels/{kernel}/channels?token=secret", timeout=120)
value = b""
for count, line in enumerate(execute(CELL)):
    value = hashlib.pbkdf2_hmac("sha256", value, b"salt", 100_000)
    assert line == value.hex(), line
    if os.path.exists("/tmp/stop"):
        break
post(f"/{kernel}/interrupt")
# IPython's history is an SQLite database, which must still take writes.
history = next(execute("h = get_ipython().history_manager; h.writeout_cache(); print(h.db.execute('select count(*) from history').fetchone()[0])"))
assert history == "2", history
print(count, "results")
