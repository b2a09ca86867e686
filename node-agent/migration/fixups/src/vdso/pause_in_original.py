"""Declares a page to be the process's original vDSO, and calls pause(2) from there."""

import ctypes
import mmap
import struct

PR_SET_MM = 35
PR_SET_MM_MAP = 14
AT_SYSINFO_EHDR = 33
# mov eax, 34; syscall; ret
CALL_PAUSE = bytes.fromhex("b8220000000f05c3")

libc = ctypes.CDLL(None)
page = mmap.mmap(-1, 4096, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)
address = ctypes.addressof(ctypes.c_char.from_buffer(page))
auxv = struct.pack("4Q", AT_SYSINFO_EHDR, address, 0, 0)
page.write(CALL_PAUSE + auxv)

# struct prctl_mm_map: eleven ascending addresses, the auxiliary vector, and no new executable.
addresses = range(address, address + 11)
layout = struct.pack("12Q2i", *addresses, address + len(CALL_PAUSE), len(auxv), -1)
assert libc.prctl(PR_SET_MM, PR_SET_MM_MAP, layout, len(layout), 0) == 0

libc.alarm(120)
print(flush=True)
ctypes.CFUNCTYPE(None)(address)()
