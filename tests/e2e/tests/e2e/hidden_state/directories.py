import random


def start_reading(directory, count):
    """Creates files in random order, reads one entry, and deletes some files. Returns a check that reads on."""
    os.makedirs(directory, exist_ok=True)
    names = [f"{number:0100}" for number in random.sample(range(count), count)]
    for name in names:
        open(f"{directory}/{name}", "w").close()

    entries = os.scandir(directory)
    seen = [next(entries).name]
    for name in names[:10]:
        os.remove(f"{directory}/{name}")
    for number in range(20):
        open(f"{directory}/new{number}", "w").close()

    def check():
        seen.extend(entry.name for entry in entries)
        assert len(seen) == len(set(seen)) and set(seen) >= set(names[10:]), directory
    return check


merged, in_tmpfs = start_reading("/mnt", 900), start_reading("/dev/shm/large", 900)
pause("blocked")

merged(), in_tmpfs()
checks = [start_reading("/tmp/own", 900), start_reading("/home", 50), start_reading("/dev/shm/small", 50)]
pause("migratable")

for check in checks:
    check()
