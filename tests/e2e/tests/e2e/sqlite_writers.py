"""Four processes write to one SQLite database in WAL mode. Each checks integrity and that none of its commits are lost."""
import itertools, os, sqlite3, time


def connect():
    database = sqlite3.connect("/data/db", timeout=600, isolation_level=None)
    database.execute("pragma synchronous = full")
    return database


def work(writer):
    database, checked = connect(), time.monotonic()
    for number in itertools.count():
        database.execute("insert or replace into rows values (?, ?, ?, ?)", (writer, number % 2000, number, os.urandom(3000)))
        time.sleep(0.002)
        if time.monotonic() > checked + 2:
            found = [row[0] for row in database.execute("select number from rows where writer = ? order by 1", (writer,))]
            is_whole = found == list(range(max(0, number - 1999), number + 1))
            verdict = database.execute("pragma integrity_check").fetchall()
            os.write(1, (f"good {writer}\n" if is_whole and verdict == [("ok",)] else f"BAD {is_whole} {verdict}\n").encode())
            checked = time.monotonic()


first = connect()
first.execute("pragma journal_mode = wal")
first.execute("create table rows (writer, slot, number, data, primary key (writer, slot))")
first.close()
for writer in range(4):
    if os.fork() == 0:
        work(writer)
print("BAD: a writer has exited", os.wait())
