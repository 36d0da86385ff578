"""Create anonymous files in memory, also on systems that forbid executable ones."""

from __future__ import annotations

import errno
import os

MFD_NOEXEC_SEAL = 0x0008
"""Flag of linux/memfd.h that Python does not define: the file can never be executed."""


def memory_file(name: str) -> int:
    """Create an anonymous file in memory that can be sealed, and return its descriptor.

    With the sysctl `vm.memfd_noexec` at 2, some kernels refuse files without `MFD_NOEXEC_SEAL`; kernels before 6.3 do
    not know that flag.
    """
    flags = os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING
    try:
        return os.memfd_create(name, flags | MFD_NOEXEC_SEAL)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return os.memfd_create(name, flags)
