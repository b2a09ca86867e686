AT_SYSINFO_EHDR, libc.getauxval.restype = 33, ctypes.c_void_p
with open('/proc/self/mem', 'wb') as memory:
    os.pwrite(memory.fileno(), b'CRIUvDSO' + bytes(32), libc.getauxval(AT_SYSINFO_EHDR))
pause('migratable')
