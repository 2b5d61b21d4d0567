"""Takes from the Lua worker all rights that it does not need, in case a script breaks out of the interpreter.

The worker runs as the gateway's user. Without these steps it could open the key's file, or read the gateway's memory.
"""

import ctypes
import os
import sys
from typing import Final

if sys.platform != "win32":
    import resource

#: The limit of the whole process. Python needs several times the size of a Lua value to convert it.
ADDRESS_BYTES_MAX: Final = 1 << 30

# From linux/landlock.h, linux/prctl.h and asm-generic/unistd.h.
_CREATE_RULESET: Final = 444
_RESTRICT_SELF: Final = 446
_ALL_FILE_RIGHTS_OF_VERSION_1: Final = (1 << 13) - 1
_SET_NO_NEW_PRIVS: Final = 38


def leave_file_system() -> bool:
    """Forbid this thread and its later threads to open, create or delete files, and to trace other processes.

    This uses Landlock (Linux 5.13). Return False if the system does not offer it.
    """
    if sys.platform != "linux":
        return False
    libc = ctypes.CDLL(None, use_errno=True)
    word = ctypes.c_long
    rights = ctypes.c_uint64(_ALL_FILE_RIGHTS_OF_VERSION_1)
    rules = libc.syscall(word(_CREATE_RULESET), ctypes.byref(rights), word(ctypes.sizeof(rights)), word(0))
    if rules < 0:
        return False
    try:
        libc.prctl(_SET_NO_NEW_PRIVS, word(1), word(0), word(0), word(0))
        return bool(libc.syscall(word(_RESTRICT_SELF), word(rules), word(0)) == 0)
    finally:
        os.close(rules)


def limit_resources() -> None:
    """Forbid new file descriptors, processes and core dumps, and bound the memory. No import works afterwards."""
    if sys.platform == "win32":
        return
    for kind in (resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC, resource.RLIMIT_CORE, resource.RLIMIT_FSIZE):
        resource.setrlimit(kind, (0, 0))
    if sys.platform == "linux" and not 0 <= resource.getrlimit(resource.RLIMIT_AS)[1] < ADDRESS_BYTES_MAX:
        resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_BYTES_MAX, ADDRESS_BYTES_MAX))
