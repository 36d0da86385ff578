"""Linux's calls and constants are there with every build of Python, and files in memory with every kernel."""

from __future__ import annotations

import ast
import ctypes
import errno
import fcntl
import os
import re
import socket
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from adpsgd_node.system import linux
from adpsgd_node.system.linux import MFD_NOEXEC_SEAL, memory_file

ROOT = Path(__file__).parents[3]

NOT_IN_EVERY_BUILD = re.compile(
    r"os\.(memfd_create|MFD_\w+|pidfd_open|P_PIDFD|PIDFD_\w+|copy_file_range|RWF_\w+)"
    r"|signal\.pidfd_send_signal"
    r"|fcntl\.F_(ADD_SEALS|GET_SEALS|SEAL_\w+)"
    r"|mmap\.MADV_FREE"
    r"|select\.EPOLLEXCLUSIVE"
    r"|socket\.(TCP_NOTSENT_LOWAT|SO_INCOMING_CPU|IPPROTO_MPTCP|IPV6_(DONTFRAG|PATHMTU|RECVPATHMTU))"
)
"""What `dir()` of these modules lacks in conda-forge's Python 3.11, compared with Debian's; without exotic networks."""
WITHOUT_MODULES = re.compile(re.sub(r"\w+\\\.", "", NOT_IN_EVERY_BUILD.pattern))


def names_used(source):
    """Return each `module.name` that the source reads, imports, or asks for with `getattr` or `hasattr`."""
    if not WITHOUT_MODULES.search(source):
        return set()  # it has none of the names, and parsing takes time
    found = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=ast.Name(id=module), attr=name):
                found.add(f"{module}.{name}")
            case ast.ImportFrom(module=module, names=names):
                found.update(f"{module}.{one.name}" for one in names)
            case ast.Call(func=ast.Name(id="getattr" | "hasattr"), args=[ast.Name(id=module), ast.Constant(name), *_]):
                found.add(f"{module}.{name}")
    return set(filter(NOT_IN_EVERY_BUILD.fullmatch, found))


def test_product_uses_no_name_that_some_builds_of_python_lack() -> None:
    source = "from os import pidfd_open, getpid\nfcntl.F_SEAL_GROW\ngetattr(socket, 'TCP_NOTSENT_LOWAT', None)"
    assert names_used(source) == {"os.pidfd_open", "fcntl.F_SEAL_GROW", "socket.TCP_NOTSENT_LOWAT"}
    folders = ("adpsgd_node", "cli", "examples", "benchmarks")
    sources = {path: path.read_text() for name in folders for path in (ROOT / name).rglob("*.py")}
    found = {str(path): names for path, text in sources.items() if (names := names_used(text))}
    assert not found, "take these from adpsgd_node/system/linux.py"
    making = [path for path, text in sources.items() if "memfd_create(" in text]
    assert making == [ROOT / "adpsgd_node/system/linux.py"], "some kernels refuse files without the mark"


def test_failed_call_raises_with_its_errno() -> None:
    with pytest.raises(OSError, match="Invalid argument") as raised:
        memory_file("x" * 1000)
    assert raised.value.errno == errno.EINVAL


@pytest.mark.parametrize("old_glibc", [False, True])
def test_file_in_memory_has_its_name_and_can_be_sealed(old_glibc, monkeypatch) -> None:
    if old_glibc:
        libc = SimpleNamespace(syscall=ctypes.CDLL(None, use_errno=True).syscall)
        monkeypatch.setattr(linux, "_libc", lambda: libc)
    fd = linux.memfd_create("weights", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING)
    try:
        assert "memfd:weights" in os.readlink(f"/proc/self/fd/{fd}")
        assert not os.get_inheritable(fd)
        os.ftruncate(fd, 10)
        fcntl.fcntl(fd, linux.F_ADD_SEALS, linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL)
        os.write(fd, b"text")
        for size in (9, 11):
            with pytest.raises(PermissionError):
                os.ftruncate(fd, size)
        with pytest.raises(PermissionError):
            fcntl.fcntl(fd, linux.F_ADD_SEALS, linux.F_SEAL_GROW)
    finally:
        os.close(fd)


def test_limit_of_unsent_bytes_is_the_option_of_the_kernel() -> None:
    assert getattr(socket, "TCP_NOTSENT_LOWAT", 25) == linux.TCP_NOTSENT_LOWAT
    with socket.socket() as connection:
        connection.setsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, 123456)
        assert connection.getsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT) == 123456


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


def test_other_refusals_are_passed_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linux, "memfd_create", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    with pytest.raises(OSError, match="Too many open files"):
        memory_file("test")
