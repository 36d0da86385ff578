"""Parse `host:port` addresses, and recognize loopback and wildcard hosts."""

from __future__ import annotations

import functools
import ipaddress
import re

from adpsgd_node.ids import Address

ADDRESS_FORM = "host:port, such as 10.0.0.5:7400 or [::1]:7400, with a port from 0 to 65535"
"""The form of an address, for error messages."""

MAX_SOCKET_PATH_BYTES = 100
"""Longest path of a unix socket: Linux allows 107 bytes, and gRPC adds a few."""


@functools.lru_cache(1024)  # every call to a peer repeats its address
def split_address(text: str) -> tuple[str, int]:
    """Split `host:port` into host and port; an IPv6 host loses its brackets. Raises `ValueError`."""
    host, colon, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    host = host[1:-1] if bracketed else host
    valid_port = port.isascii() and port.isdecimal() and len(port) <= 5 and int(port) <= 65535
    valid_host = (":" in host) == bracketed and not re.search(r"[\s/]", host) and (bracketed or _can_be_looked_up(host))
    if not colon or not valid_port or not valid_host:
        raise ValueError(f"{text!r} is not an address: expected {ADDRESS_FORM}")
    return host, int(port)


def join_address(host: str, port: int) -> Address:
    """Return `host:port`; an IPv6 host gets brackets."""
    return Address(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")


def is_ip_address(host: str) -> bool:
    """Return whether `host` is an IP address, and not a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _can_be_looked_up(name: str) -> bool:
    """Return whether the system would look up this host name: each of its labels has 1 to 63 bytes (RFC 1035)."""
    try:
        return bool(name) and bool(name.encode("idna"))
    except UnicodeError:
        return False


@functools.lru_cache(1024)
def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach `host`. Of names only localhost counts: others may lead anywhere."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_wildcard(host: str) -> bool:
    """Return whether `host` stands for all addresses of this machine, as 0.0.0.0 does."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False
