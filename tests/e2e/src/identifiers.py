"""Runs the programs that the arguments name, all of which identify files by device and inode number.

Each function starts its program, and then checks it in rounds, with what it started before any migration and what it starts later.
Prints `ok` after each round. After /tmp/finish appears, the final checks run, and it prints `finished`.
"""
import itertools, os, sqlite3, subprocess, sys, tarfile, time
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen

HOMES = [Path("/data"), Path("/tmp"), Path("/dev/shm")]


def rounds():
    return itertools.takewhile(lambda _: not os.path.exists("/tmp/finish"), itertools.count(1))


def wait_for(condition):
    while not condition():
        time.sleep(0.1)


def run(command, text=""):
    done = subprocess.run(command, input=text, stdout=PIPE, stderr=STDOUT, text=True)
    assert done.returncode == 0, done
    return done.stdout.strip()


def firebird(mode="Classic"):
    """A connection that finds another device number creates a second lock table, and commits get lost."""
    Path("/etc/firebird/3.0/firebird.conf").write_text(f"ServerMode = {mode}\nRemoteBindAddress = 127.0.0.1\n")
    isql = ["isql-fb", "-q", "-b", "-i", "/dev/stdin", "-user", "sysdba"]
    run(isql, """create database '/var/lib/firebird/3.0/system/security3.fdb'; input '/usr/share/firebird/3.0/security.sql';
        create database '/data/rows.fdb'; create user sysdba password 'test'; create table numbers(n int); commit;""")
    Popen(["firebird"])
    wait_for(lambda: ":0BEA " in Path("/proc/net/tcp").read_text())

    login = ["-password", "test", "127.0.0.1:/data/rows.fdb"]
    add = "set heading off; insert into numbers values (1); commit; select count(*) from numbers; commit;\n"
    old = Popen(isql + login, stdin=PIPE, stdout=PIPE, stderr=STDOUT, text=True, bufsize=1)
    for count in rounds():
        old.stdin.write(add)
        counted = [next(line for line in old.stdout if line.strip()).strip(), run(isql + login, add)]
        assert counted == [str(2 * count - 1), str(2 * count)], (count, counted)
        yield

    old.communicate()
    assert run(["gfix", "-validate", "-full", "-user", "sysdba", *login]) == ""


def firebird_super():
    """In either mode, a disconnect loops forever in a thread that has ever had EINTR in its errno."""
    return firebird("Super")


def runit():
    """runsvdir restarts a service whose directory has other numbers."""
    for home in HOMES:
        (home / "services/one").mkdir(parents=True)
        (home / "services/one/run").symlink_to("/tmp/service")
    Path("/tmp/service").write_text("#!/bin/sh\necho $$ >>starts; exec sleep 99999\n")
    os.chmod("/tmp/service", 0o755)
    for home in HOMES:
        Popen(["runsvdir", home / "services"])

    def check():
        for starts in (home / "services/one/starts" for home in HOMES):
            wait_for(lambda: starts.exists() and starts.read_text())
            [pid] = starts.read_text().split()
            os.kill(int(pid), 0)
            os.utime(starts.parent.parent)

    for _ in rounds():
        yield check()
    # runsvdir looks every five seconds.
    time.sleep(7), check()


def tar(copied=()):
    """With --one-file-system, GNU tar silently skips directories on another device than its first."""
    for home, number in itertools.product(HOMES, range(100)):
        (home / f"tree/{number}").mkdir(parents=True)
        (home / f"tree/{number}/file").write_bytes(bytes([number]) * 20_000)
    # The full pipes keep each tar from finishing.
    tars = [Popen(["tar", "--one-file-system", "-C", home, "-c", "tree"], stdout=PIPE, stderr=PIPE) for home in HOMES]
    archives = [tarfile.open(fileobj=one.stdout, mode="r|") for one in tars]
    yield from rounds()

    for home, one, archive in zip(HOMES, tars, archives):
        files = {member.name: archive.extractfile(member).read() for member in archive if member.isfile()}
        assert files == {f"tree/{number}/file": bytes([number]) * 20_000 for number in range(100)}, len(files)
        warnings = one.communicate()[1].splitlines()
        assert all(home in copied and line.endswith(b"file changed as we read it") for line in warnings), warnings
        assert one.returncode == bool(warnings), one


def tar_between_machines():
    """Nothing can set the ctime of a copied file, and tar before 1.35 warns about those that it has open."""
    return tar(copied=HOMES[1:])


def tail():
    """tail -F starts over if its file has other numbers. With inotify, it exits if poll(2) is interrupted."""
    logs = [open(home / name, "w", buffering=1) for home in HOMES for name in ("watched", "polled")]
    modes = itertools.cycle([[], ["---disable-inotify", "--sleep-interval=0.2", "--max-unchanged-stats=1"]])
    tails = [Popen(["tail", "-F", *next(modes), log.name], stdout=PIPE, stderr=STDOUT, text=True) for log in logs]
    for count in rounds():
        for log, one in zip(logs, tails):
            print(count, file=log)
            assert (line := one.stdout.readline()) == f"{count}\n", line
        yield


def sqlite():
    """Connections in one process exclude each other only if they find the same numbers."""
    connect = lambda path: sqlite3.connect(path, timeout=0, isolation_level=None)
    old = {home / mode: connect(home / mode) for home in HOMES for mode in ("delete", "wal")}
    for path, database in old.items():
        database.executescript(f"pragma synchronous = off; pragma journal_mode = {path.name}; create table rows(number)")

    for count in rounds():
        for path, database in old.items():
            database.execute("begin immediate").execute("insert into rows values (?)", [count])
            new = connect(path)
            try:
                new.execute("begin immediate")
                raise AssertionError(f"two writers in {path}")
            except sqlite3.OperationalError as error:
                assert "locked" in str(error), error
            database.execute("commit")
            assert new.execute("select count(*) from rows").fetchone() == (count,)
            new.close()
        yield


os.dup2(1, 2)
for _ in itertools.zip_longest(*(globals()[name]() for name in sys.argv[1:])):
    print("ok"), time.sleep(1)
print("finished"), time.sleep(99999)
