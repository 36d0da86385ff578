"""Check whether the node may use the congestion control `bbr`, which is faster where packets get lost."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_node.net.bulk.tcp import use_bbr

ALLOWED = Path("/proc/sys/net/ipv4/tcp_allowed_congestion_control")
MODULES = Path("/lib/modules", os.uname().release)


def check_bbr() -> Iterator[CheckResult]:
    """Yield how to allow the congestion control `bbr`, if this kernel has it and keeps ordinary users from it.

    See `tcp_allowed_congestion_control` in the kernel's ip-sysctl.rst.
    """
    load = ""
    try:
        with socket.socket() as probe:
            use_bbr(probe)
        return
    except FileNotFoundError:
        if not any(MODULES.glob("kernel/net/ipv4/tcp_bbr.ko*")):
            return
        load = "sudo modprobe tcp_bbr && "
    except PermissionError:
        pass  # loaded, but only root may use it
    except OSError:  # such as gVisor, which has no choice of congestion controls
        return
    try:
        allowed = ALLOWED.read_text().strip()
    except OSError:
        allowed = ""
    if not allowed:  # a container may hide the file, or show it empty
        return
    yield CheckResult(
        "bbr",
        Severity.HINT,
        "this machine does not let the node use bbr, a TCP setting that makes averaging much faster if packets get "
        "lost between distant nodes. To allow it, type on the host, outside any container: "
        f'{load}sudo sysctl net.ipv4.{ALLOWED.name}="{allowed} bbr"',
    )
