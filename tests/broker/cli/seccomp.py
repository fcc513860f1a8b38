"""Executes a program under a seccomp profile. A call that is not allowed kills it, so that no error goes unnoticed.

usage: seccomp.py PROFILE PROGRAM [ARGUMENT]...
"""

import ctypes
import json
import os
import sys
from pathlib import Path

ALLOW, KILL_PROCESS = 0x7FFF0000, 0x80000000
seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_init.restype = ctypes.c_void_p

context = ctypes.c_void_p(seccomp.seccomp_init(KILL_PROCESS))
for rule in json.loads(Path(sys.argv[1]).read_text())["syscalls"]:
    assert rule["action"] == "SCMP_ACT_ALLOW"
    for name in rule["names"]:
        number = seccomp.seccomp_syscall_resolve_name(name.encode())
        assert seccomp.seccomp_rule_add(context, ALLOW, number, 0) == 0, name
assert seccomp.seccomp_load(context) == 0
os.execv(sys.argv[2], sys.argv[2:])
