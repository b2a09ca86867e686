mapped = mmap.mmap(os.open(os.__file__, 0), 4, mmap.MAP_PRIVATE)
os.chmod(os.__file__, 0o600)
pause('copied up')
os.write(os.open(os.__file__, os.O_WRONLY), b'new!')
pause('overwritten')
assert mapped[:] != b'new!'
