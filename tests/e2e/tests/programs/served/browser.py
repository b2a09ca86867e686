"""Has a page count in a variable and in cookies until /tmp/stop exists. Then Chromium must have stored the last cookie."""
import itertools, json, os, sys, time, urllib.request
import websocket

page = next(one for one in json.load(urllib.request.urlopen(f"http://{sys.argv[1]}:9000/json")) if one["type"] == "page")
socket = websocket.create_connection(page["webSocketDebuggerUrl"], timeout=120, suppress_origin=True)
numbers = itertools.count()


def call(method, **params):
    number = next(numbers)
    socket.send(json.dumps({"id": number, "method": method, "params": params}))
    return next(reply for reply in iter(lambda: json.loads(socket.recv()), None) if reply.get("id") == number)["result"]


def evaluate(code):
    return call("Runtime.evaluate", expression=code, awaitPromise=True)["result"].get("value")


call("Page.navigate", url="http://127.0.0.1:9222/json/version")
while evaluate("location.port") != "9222":
    time.sleep(0.1)
evaluate("var count = 0")
for count in itertools.takewhile(lambda _: not os.path.exists("/tmp/stop"), itertools.count(1)):
    assert evaluate("document.cookie = `count=${++count}; max-age=9999`; [count, document.cookie].join()") == f"{count},count={count}"
    time.sleep(0.02)
# Chromium writes cookies to its SQLite database every 30 s.
evaluate("document.cookie = 'after-migrations=1; max-age=9999'")
print(count, "cookies")
