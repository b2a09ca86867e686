"""Tries to run its own code during a migration's syscall injection, while the seccomp filter is suspended.

An rseq(2) critical section covers all addresses below one page, and the process stays in that page, so only injected code can be
interrupted inside the section. The kernel then jumps to the abort handler, which exits the process.
"""
import ctypes, os, struct, sys

if "GLIBC_TUNABLES" not in os.environ:
    os.execve(sys.executable, sys.orig_argv, {"GLIBC_TUNABLES": "glibc.pthread.rseq=0"})
libc = ctypes.CDLL(None, use_errno=True)
call = lambda *numbers: libc.syscall(*map(ctypes.c_long, numbers))
MMAP, RSEQ, PAGE = 9, 334, 0x7FFF_FFFF_E000
HANDLER, SECTION, AREA = PAGE + 64, PAGE + 128, PAGE + 256

call(MMAP, PAGE, 4096, 7, 0x32, -1, 0)
for address, content in [
    (PAGE, bytes.fromhex("488937 b822000000 0f05 ebf4")),  # forever: *rdi = rsi; pause()
    (HANDLER, bytes.fromhex("bf63000000 b8e7000000 0f05")),  # exit_group(99)
    (SECTION, struct.pack("4Q", 0, 1, PAGE - 1, HANDLER)),
]:
    ctypes.memmove(address, content, len(content))
print("rseq:", call(RSEQ, AREA, 32, 0, 0) and ctypes.get_errno(), flush=True)
ctypes.CFUNCTYPE(None, ctypes.c_long, ctypes.c_long)(PAGE)(AREA + 8, SECTION)
