"""Recognize WSL 2, where Windows by default keeps other machines from connecting to a node."""

from __future__ import annotations

import platform

from adpsgd_node.ids import Address
from adpsgd_node.net.interfaces import interface_addresses
from adpsgd_node.settings.address import split_address


def wsl_advice(advertised: Address) -> str:
    """Return what to do if a node that invites others advertises an address inside WSL 2; else an empty text."""
    host, port = split_address(advertised)
    if not _is_wsl2() or host not in (one.host for one in interface_addresses()):
        return ""
    return (
        "this node runs under WSL 2, where other machines usually cannot connect to it. Start the run with --invite on "
        f"the other machine, and join from this one, which then needs no open port. Or allow TCP port {port} in the "
        f"Windows firewall, run `netsh interface portproxy add v4tov4 listenport={port} connectport={port} "
        f"connectaddress={host}` in Windows as administrator, and start this node again with --advertise "
        f"WINDOWS_ADDRESS:{port}"
    )


def _is_wsl2() -> bool:
    """Return whether the kernel is that of WSL 2, such as 5.15.167.4-microsoft-standard-WSL2."""
    release = platform.release().lower()
    # WSL 1, which shares the network of Windows, has neither word.
    return "microsoft-standard" in release or "wsl2" in release
