"""Parse seeds: the addresses and DNS names under which a new node finds the nodes of its run."""

from __future__ import annotations

import enum
import re
from dataclasses import dataclass

from adpsgd_node.settings.address import split_address

MAX_SEEDS = 64
"""Most seeds a user may give, and most addresses that are kept after resolving them."""

SEED_FORMS = (
    "host:port, such as gpu-a:7400; or, for nodes listed in DNS, dns+a://name:port (all addresses of the name) or "
    "dns+srv://_service._proto.name"
)
"""The forms of a seed, for error messages."""

_MAX_NAME_LENGTH = 253
"""Longest host name (RFC 1035, section 3.1, written without its root)."""

_LABEL = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?")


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
