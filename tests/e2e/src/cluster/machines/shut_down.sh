python3 -c 'import fcntl, os; fcntl.ioctl(os.open("data", 0), 0x8004587d, bytes([2, 0, 0, 0]))'
