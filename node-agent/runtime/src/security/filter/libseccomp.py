"""Compiles OCI seccomp profiles with libseccomp, for the differential test of Dray's compiler.

The argument is a JSON list of profiles. For each, this prints the filter's instructions, and the
names of the syscalls that this version of libseccomp doesn't know.
"""

import ctypes
import json
import struct
import sys
import tempfile

# From seccomp.h.
ALLOW = 0x7FFF0000
ERRNO = 0x00050000
OPERATORS = {"NE": 1, "LT": 2, "LE": 3, "EQ": 4, "GE": 5, "GT": 6, "MASKED_EQ": 7}

library = ctypes.CDLL("libseccomp.so.2")
library.seccomp_init.restype = ctypes.c_void_p


def action(name, errno):
    return ALLOW if name == "SCMP_ACT_ALLOW" else ERRNO | errno


def comparison(arg):
    """Returns a `struct scmp_arg_cmp`."""
    operator = OPERATORS[arg["op"].removeprefix("SCMP_CMP_")]
    return struct.pack("IIQQ", arg["index"], operator, arg["value"], arg.get("valueTwo") or 0)


def compile_profile(profile):
    default = action(profile["defaultAction"], profile["defaultErrnoRet"])
    context = ctypes.c_void_p(library.seccomp_init(default))

    unknown = []
    for rule in profile["syscalls"]:
        verdict = action(rule["action"], rule.get("errnoRet"))
        args = [comparison(arg) for arg in rule.get("args") or []]
        for name in rule["names"]:
            number = library.seccomp_syscall_resolve_name(name.encode())
            if number < 0:
                unknown.append(name)
            elif library.seccomp_rule_add_array(context, verdict, number, len(args), b"".join(args)):
                sys.exit(f"libseccomp refuses the rule {rule}")

    with tempfile.TemporaryFile() as file:
        if library.seccomp_export_bpf(context, file.fileno()):
            sys.exit("libseccomp failed to export the filter")
        file.seek(0)
        return [list(struct.iter_unpack("HBBI", file.read())), unknown]


json.dump([compile_profile(profile) for profile in json.loads(sys.argv[1])], sys.stdout)
