"""Files in memory can be made whatever the system thinks of them."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from adpsgd_node.system import linux
from adpsgd_node.system import linux as memory_file_module
from adpsgd_node.system.linux import MFD_NOEXEC_SEAL, memory_file

make = linux.memfd_create


def strict_kernel(name: str, flags: int) -> int:
    """Refuse, as with `vm.memfd_noexec` = 2, what could be run."""
    if not flags & MFD_NOEXEC_SEAL:
        raise PermissionError(errno.EACCES, "Permission denied")
    return make(name, flags & ~MFD_NOEXEC_SEAL)


def old_kernel(name: str, flags: int) -> int:
    """Refuse flags that came with Linux 6.3."""
    if flags & MFD_NOEXEC_SEAL:
        raise OSError(errno.EINVAL, "Invalid argument")
    return make(name, flags)


@pytest.mark.parametrize("kernel", [make, strict_kernel, old_kernel])
def test_file_is_made_by_any_kernel(kernel: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linux, "memfd_create", kernel)
    fd = memory_file("test")
    try:
        assert os.write(fd, b"text") == 4
        assert not os.get_inheritable(fd)
    finally:
        os.close(fd)


def test_all_files_in_memory_are_made_here() -> None:
    root = Path(memory_file_module.__file__).parents[2]
    sources = [path for folder in ("adpsgd_node", "cli", "benchmarks") for path in (root / folder).rglob("*.py")]
    found = [path.relative_to(root) for path in sources if "memfd_create(" in path.read_text()]
    assert found == [Path("adpsgd_node/system/linux.py")], "some kernels refuse files without the mark"


def test_other_refusals_are_passed_on(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(name: str, flags: int) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(linux, "memfd_create", full)
    with pytest.raises(OSError, match="Too many open files"):
        memory_file("test")
