"""Make the system calls of Linux that Python may lack, and define their constants.

Python has only those calls and constants that were in the C headers of the machine that built it. conda and uv build
against old headers, so that their Pythons run everywhere; these lack `os.memfd_create`, for example, even on the newest
kernel. The numbers here are part of the kernel's stable interface, and are used with every Python.

`memory_file` builds on these calls: it creates an anonymous file in memory, also on systems that forbid executable
ones.
"""

from __future__ import annotations

import ctypes
import errno
import os

# linux/memfd.h
MFD_CLOEXEC = 0x0001
MFD_ALLOW_SEALING = 0x0002
MFD_NOEXEC_SEAL = 0x0008
"""The file can never be executed. Kernels before 6.3 refuse this flag."""

# linux/fcntl.h
F_ADD_SEALS = 1033
F_SEAL_SEAL = 0x0001
F_SEAL_SHRINK = 0x0002
F_SEAL_GROW = 0x0004

# linux/tcp.h
TCP_NOTSENT_LOWAT = 25

# asm/unistd.h
_MEMFD_CREATE = {"x86_64": 319, "aarch64": 279, "ppc64le": 360, "s390x": 350}
"""By machine. Needed only with a glibc before 2.27, which has no function for this call."""


def memfd_create(name: str, flags: int) -> int:
    """Create an anonymous file in memory, and return its descriptor; see memfd_create(2). Raises `OSError`."""
    libc = _libc()
    if hasattr(libc, "memfd_create"):
        return _checked(libc.memfd_create(os.fsencode(name), ctypes.c_uint(flags)))
    number = _MEMFD_CREATE.get(os.uname().machine)
    if number is None:
        raise OSError(errno.ENOSYS, "the C library has no memfd_create: use a system with glibc 2.27 or newer")
    return _syscall(number, os.fsencode(name), flags)


def _libc() -> ctypes.CDLL:
    """Return the C library that this process has loaded already."""
    return ctypes.CDLL(None, use_errno=True)


def _syscall(number: int, *arguments: int | bytes) -> int:
    """Make a system call by its number, and return its result. Raises `OSError`."""
    syscall = _libc().syscall
    syscall.restype = ctypes.c_long
    # syscall(2) reads each argument as a long, while ctypes would pass a Python integer as an int.
    words = (value if isinstance(value, bytes) else ctypes.c_long(value) for value in arguments)
    return _checked(syscall(ctypes.c_long(number), *words))


def _checked(result: int) -> int:
    """Return the result of a call; if it has failed, raise the subclass of `OSError` for its errno."""
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def memory_file(name: str) -> int:
    """Create an anonymous file in memory that can be sealed, and return its descriptor.

    With the sysctl `vm.memfd_noexec` at 2, some kernels refuse files without `MFD_NOEXEC_SEAL`; kernels before 6.3 do
    not know that flag.
    """
    flags = MFD_CLOEXEC | MFD_ALLOW_SEALING
    try:
        return memfd_create(name, flags | MFD_NOEXEC_SEAL)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return memfd_create(name, flags)
