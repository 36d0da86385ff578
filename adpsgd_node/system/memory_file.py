"""Create anonymous files in memory, also on systems that forbid executable ones."""

from __future__ import annotations

import errno

from adpsgd_node.system import linux


def memory_file(name: str) -> int:
    """Create an anonymous file in memory that can be sealed, and return its descriptor.

    With the sysctl `vm.memfd_noexec` at 2, some kernels refuse files without `MFD_NOEXEC_SEAL`; kernels before 6.3 do
    not know that flag.
    """
    flags = linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING
    try:
        return linux.memfd_create(name, flags | linux.MFD_NOEXEC_SEAL)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return linux.memfd_create(name, flags)
