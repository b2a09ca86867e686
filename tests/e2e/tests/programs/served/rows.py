"""Four processes write to one SQLite database in the journal mode argv[1]. Before each insert, each checks that its last row exists.
A connection to port 8080 stops the writers and receives the result of a database check."""
import hashlib
import os
import signal
import socket
import sqlite3
import sys

NAME = "/data/rows.db"
WRITERS = range(4)


def row(writer, number):
    return hashlib.sha256(f"{writer}/{number}".encode()).hexdigest() * 8


def write(writer):
    database, written = sqlite3.connect(NAME, timeout=60, isolation_level=None), 0
    database.execute("pragma synchronous=normal")
    while not os.path.exists("/data/stop"):
        database.execute("begin immediate")
        (found,) = database.execute("select coalesce(max(number), 0) from rows where writer=?", (writer,)).fetchone()
        assert found == written, f"writer {writer} has written {written} rows, and finds {found}"
        written += 1
        database.execute("insert into rows values(?, ?, ?)", (writer, written, row(writer, written)))
        database.execute("commit")


def verdict(ended):
    try:
        database = sqlite3.connect(NAME)
        (integrity,) = database.execute("pragma integrity_check").fetchone()
        rows = database.execute("select * from rows").fetchall()
    except sqlite3.Error as error:
        return f"{ended} {error}"
    wrong = sum(text != row(writer, number) for writer, number, text in rows)
    return f"rows {len(rows)} wrong {wrong} failed {sum(map(bool, ended))} integrity {integrity}"


with sqlite3.connect(NAME) as database:
    database.execute(f"pragma journal_mode={sys.argv[1]}")
    database.execute("create table rows(writer int, number int, text text, primary key(writer, number))")
database.close()
children = []
for writer in WRITERS:
    children.append(os.fork())
    if children[-1] == 0:
        write(writer)
        os._exit(0)
client, _ = socket.create_server(("0.0.0.0", 8080)).accept()
open("/data/stop", "w").close()
ended = [os.waitpid(child, 0)[1] for child in children]
client.sendall((verdict(ended) + "\n").encode())
client.close()
signal.pause()
