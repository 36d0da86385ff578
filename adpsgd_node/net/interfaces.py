"""List the addresses of this machine's network interfaces, ranked by how likely another machine can reach them."""

from __future__ import annotations

import enum
import fcntl
import ipaddress
import re
import socket
import struct
from dataclasses import dataclass
from pathlib import Path

import psutil

PROC_NET = Path("/proc/net")
"""psutil shows neither the routes nor which IPv6 addresses expire. Without them, a token could name an address that no
other machine reaches, or one that is gone the next day."""

_GET_FLAGS = 0x8913
"""SIOCGIFFLAGS of netdevice(7)."""
_UP = 0x1
_TEMPORARY, _DUPLICATE, _DEPRECATED = 0x01, 0x08, 0x20
"""Flags of an IPv6 address (IFA_F_* in linux/if_addr.h)."""

_VPN_NAME = re.compile(r"tailscale|wg|tun(?!l)|tap|zt|nebula|wt\d|netbird|ham\d|nordlynx|ppp|ipsec")
_VPN_ADDRESSES = ipaddress.ip_network("100.64.0.0/10")
"""Tailscale and NetBird take their addresses from this range."""
_BRIDGE_NAME = re.compile(
    r"docker|br-[0-9a-f]+$|podman|cni|virbr|lx[cd]br|incusbr|mpqemubr|veth|flannel|cali|cilium|tunl|kube-|vmnet|vboxnet"
)
_BRIDGE_ADDRESS = re.compile(r"172\.(1[7-9]|2\d|3[01])\.0\.1|192\.168\.122\.1|10\.88\.0\.1")
"""The addresses that Docker, libvirt and Podman give to their bridges by default."""


class Rank(enum.IntEnum):
    """The kind of an address; a smaller one is more likely to lead to this machine."""

    DEFAULT_ROUTE = enum.auto()
    VPN = enum.auto()
    OTHER = enum.auto()
    BRIDGE = enum.auto()
    """A bridge of containers or virtual machines, or a link-local address. Other machines often have the same one."""


@dataclass(frozen=True, slots=True)
class InterfaceAddress:
    """One address of this machine."""

    interface: str
    host: str
    rank: Rank


def interface_addresses() -> list[InterfaceAddress]:
    """Return the addresses of all interfaces that are up, without loopback: by rank, and then IPv4 before IPv6."""
    found = []
    for addresses, default in ((_ipv4_addresses(), _ipv4_default()), (_ipv6_addresses(), _ipv6_default())):
        usable = [(name, host) for name, host in addresses if not ipaddress.ip_address(host).is_loopback]
        usable.sort(key=lambda pair: default.index(pair[0]) if pair[0] in default else len(default))
        found += [InterfaceAddress(name, host, _rank(name, host, default)) for name, host in usable]
    return sorted(found, key=lambda address: address.rank)


def _rank(interface: str, host: str, default: list[str]) -> Rank:
    """Return the rank of an address. default: the interfaces with a default route of its family."""
    address = ipaddress.ip_address(host)
    if address.is_link_local:
        return Rank.BRIDGE
    if interface in default:
        return Rank.DEFAULT_ROUTE
    if _VPN_NAME.match(interface):
        return Rank.VPN
    if _BRIDGE_NAME.match(interface) or _BRIDGE_ADDRESS.fullmatch(host):
        return Rank.BRIDGE
    return Rank.VPN if address in _VPN_ADDRESSES else Rank.OTHER


def _ipv4_addresses() -> list[tuple[str, str]]:
    """Return each interface that is up with its first IPv4 address, if it has one."""
    found = []
    for name, addresses in psutil.net_if_addrs().items():
        hosts = [address.address for address in addresses if address.family == socket.AF_INET]
        if hosts and _is_up(name):
            found.append((name, hosts[0]))
    return found


def _is_up(interface: str) -> bool:
    """Return whether an interface is up. `psutil.net_if_stats` also asks for its speed, and so fails in sandboxes."""
    request = struct.pack("256s", interface.encode(errors="surrogateescape")[:15])
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
            return bool(struct.unpack_from("H", fcntl.ioctl(asking, _GET_FLAGS, request), 16)[0] & _UP)
    except OSError:  # the interface has been removed
        return False


def _ipv6_addresses() -> list[tuple[str, str]]:
    """Return each interface with its best IPv6 address: one that does not expire soon, and a public one if possible."""
    candidates = []
    for digits, _, _, _, flags, name in _table("if_inet6", columns=6):
        address = ipaddress.IPv6Address(int(digits, 16))
        # A link-local address cannot be dialed without the name of the caller's interface.
        if not (address.is_link_local or address.is_loopback or int(flags, 16) & _DUPLICATE):
            expires = bool(int(flags, 16) & (_TEMPORARY | _DEPRECATED))
            candidates.append((name, expires, address.is_private, str(address)))
    best: dict[str, str] = {}
    for name, _, _, host in sorted(candidates):
        best.setdefault(name, host)
    return list(best.items())


def _ipv4_default() -> list[str]:
    """Return the interfaces of the IPv4 default routes, the preferred one first, as the kernel lists them."""
    return [row[0] for row in _table("route", columns=11) if row[1] == row[7] == "00000000"]  # destination and mask


def _ipv6_default() -> list[str]:
    """Return the interfaces of the IPv6 default routes, which have a prefix of length 0."""
    # The kernel lists routes that reject packets under the loopback interface.
    return [row[9] for row in _table("ipv6_route", columns=10) if row[1] == "00" and row[9] != "lo"]


def _table(name: str, *, columns: int) -> list[list[str]]:
    """Return the rows of one of the kernel's tables; none if it is missing, as on a machine without IPv6."""
    try:
        lines = (PROC_NET / name).read_text(errors="surrogateescape").splitlines()
    except OSError:
        return []
    return [row for row in map(str.split, lines) if len(row) == columns]
