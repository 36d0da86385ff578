"""Parse `host:port` addresses and seeds, and recognize loopback and wildcard hosts.

A *seed* is an address or a DNS name under which a new node finds the nodes of its run.
"""

from __future__ import annotations

import enum
import functools
import ipaddress
import re
from dataclasses import dataclass

from adpsgd_node.ids import Address

ADDRESS_FORM = "host:port, such as 10.0.0.5:7400 or [::1]:7400, with a port from 0 to 65535"
"""The form of an address, for error messages."""

MAX_SOCKET_PATH_BYTES = 100
"""Longest path of a unix socket: Linux allows 107 bytes, and gRPC adds a few."""

MAX_SEEDS = 64
"""Most seeds a user may give, and most addresses that are kept after resolving them."""

SEED_FORMS = (
    "a host or host:port, such as gpu-a:7400; or, for nodes listed in DNS, dns+a://name:port (all addresses of the "
    "name) or dns+srv://_service._proto.name"
)
"""The forms of a seed, for error messages."""

_MAX_NAME_LENGTH = 253
"""Longest host name (RFC 1035, section 3.1, written without its root)."""

_LABEL = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?")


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


class SeedKind(enum.Enum):
    """How a seed is resolved to addresses."""

    PLAIN = "plain"
    """An address; a host name in it is resolved at each connection attempt."""
    ALL = "dns+a"
    """A DNS name and a port: all IPv4 and IPv6 addresses of the name are used."""
    SERVICE = "dns+srv"
    """A DNS SRV record: all its targets are used, with their ports."""


@dataclass(frozen=True, slots=True)
class Seed:
    """One seed as the user gave it."""

    kind: SeedKind
    host: str
    port: int
    """0 for `SERVICE`: the SRV record has the ports."""
    text: str

    def __str__(self) -> str:
        return self.text


def parse_seed(text: str) -> Seed:
    """Parse one seed. Raises `ValueError` that lists the accepted forms."""
    scheme, separator, rest = text.partition("://")
    if not separator:
        return Seed(SeedKind.PLAIN, *_host_and_port(text, text), text)
    if scheme == SeedKind.ALL.value:
        host, port = _host_and_port(rest, text)
        if not _is_name(host):
            raise _unfit(text)
        return Seed(SeedKind.ALL, host, port, text)
    if scheme == SeedKind.SERVICE.value and _is_name(rest) and rest.count(".") >= 2:
        return Seed(SeedKind.SERVICE, rest, 0, text)
    raise _unfit(text)


def with_port(seed: str, port: int) -> str:
    """Add a port to a seed that is only a host, as launchers list their machines. Return any other text as it is."""
    host = seed[1:-1] if seed.startswith("[") and seed.endswith("]") else seed
    # A number is meant for `--seed`, and a script is there because the option's value was left out.
    is_host = _is_name(host) and not re.fullmatch(r"[\d.]+|.*\.py", host)
    return join_address(host, port) if is_host or is_ip_address(host) else seed


def _host_and_port(address: str, text: str) -> tuple[str, int]:
    try:
        return split_address(address)
    except ValueError:
        raise _unfit(text) from None


def _is_name(host: str) -> bool:
    """Return whether `host` is a DNS name. It may end in a dot, which turns off the search domains."""
    name = host.removesuffix(".")
    return 0 < len(name) <= _MAX_NAME_LENGTH and all(_LABEL.fullmatch(label) for label in name.split("."))


def _unfit(text: str) -> ValueError:
    return ValueError(f"{text!r}: expected {SEED_FORMS}")
