"""Find the address at which other machines reach this node."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import socket
import struct
from dataclasses import replace
from pathlib import Path

from adpsgd_node.daemon.config.settings import NetworkConfig
from adpsgd_node.daemon.membership.resolve import LOOKUP_TIMEOUT_S, look_up
from adpsgd_node.errors import ConfigError, UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.settings.address import (
    Seed,
    SeedKind,
    is_ip_address,
    is_loopback,
    is_wildcard,
    join_address,
    parse_seed,
    split_address,
)

ROUTES = Path("/proc/net/route")
GET_ADDRESS = 0x8915
"""SIOCGIFADDR of netdevice(7)."""


async def advertised_address(network: NetworkConfig) -> Address:
    """Return the address that peers dial: --advertise, or else --listen.

    If --listen stands for all addresses, this is the local address on the route to a seed, or without a seed on another
    machine that of the default route. Raises `ConfigError` when this machine has only loopback addresses.
    """
    host, port = split_address(network.listen)
    if network.advertise or network.outbound_only or not is_wildcard(host):
        return network.advertise or network.listen
    # an IPv6 address only if --listen stands for all IPv6 addresses
    towards_seeds = [own for _, (own, _) in await _routes(network) if ":" in host or ":" not in own]
    found = next((own for own in towards_seeds if not is_loopback(own)), "") or own_address()
    if not found:
        raise ConfigError(
            f"listen = {network.listen}: this machine has no address that other machines can reach; to train on this "
            "machine alone, set --listen 127.0.0.1:7400. If a router forwards connections to this machine, give the "
            "router's address with --advertise HOST:PORT"
        )
    return join_address(found, port)


def own_address() -> str:
    """Return this machine's IPv4 address on the default route, else on any other; empty if it has only loopback."""
    return next(iter(own_addresses()), "")


def own_addresses() -> list[str]:
    """Return this machine's IPv4 addresses except loopback, that of the default route first."""
    return [own for own in _interface_addresses() if not is_loopback(own)]


def is_own_host(host: str) -> bool:
    """Return whether `host` is an address of this machine. Of names, only localhost is."""
    route = _way_to(join_address(host, 1)) if is_ip_address(host) else None
    return is_loopback(host) or (route is not None and route[0] == route[1])


def with_port_of(bound: Address, reached: Address) -> Address:
    """Return `reached`, with the port of `bound` if its own is 0, which lets the system choose one."""
    host, _, port = reached.rpartition(":")
    return reached if int(port) else Address(f"{host}:{split_address(bound)[1]}")


async def out_of_reach(network: NetworkConfig, bound: Address) -> str:
    """Return a seed on another machine, if there is one and this node listens on loopback only; else an empty text."""
    if network.advertise or network.outbound_only or not is_loopback(split_address(bound)[0]):
        return ""
    routes = await _routes(network)
    return next((seed for seed, (own, other) in routes if own != other and not is_loopback(own)), "")


async def _routes(network: NetworkConfig) -> list[tuple[str, tuple[str, str]]]:
    """Return the seeds that resolve, each with the local and the remote address of the route there."""
    seeds = [seed for seed in map(parse_seed, network.seeds) if seed.kind is not SeedKind.SERVICE]
    found = await asyncio.gather(*map(_resolved, seeds))
    routes = [
        (seed.text, _way_to(address)) for seed, addresses in zip(seeds, found, strict=True) for address in addresses
    ]
    return [(text, route) for text, route in routes if route is not None]


async def _resolved(seed: Seed) -> list[Address]:
    """Look a seed up once; return no address if it does not resolve in time."""
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            return await look_up(replace(seed, kind=SeedKind.ALL))
    except (TimeoutError, UnreachableError):
        return []


def _way_to(address: Address) -> tuple[str, str] | None:
    """Return the local and the remote address of the route to `address`; None if there is no route. Sends nothing."""
    host, port = split_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, port))  # with UDP the kernel looks up the route, and that is all
        return str(probe.getsockname()[0]), str(probe.getpeername()[0])
    return None


def _interface_addresses() -> list[str]:
    """List this machine's IPv4 addresses, that of the default route first."""
    default = _default_routes()
    others = [name for _, name in socket.if_nameindex() if name not in default]
    return [address for name in [*default, *others] if (address := _address_of(name))]


def _default_routes() -> list[str]:
    """Return the interfaces of the default routes, as the kernel lists them."""
    try:
        rows = [line.split() for line in ROUTES.read_text().splitlines()[1:]]
    except OSError:  # no such file: any interface may be the default
        return []
    return [row[0] for row in rows if len(row) > 7 and row[1] == row[7] == "00000000"]  # destination and mask


def _address_of(interface: str) -> str | None:
    """Return the IPv4 address of an interface; None: it has none."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
        answer = fcntl.ioctl(asking, GET_ADDRESS, struct.pack("256s", interface.encode()[:15]))
        return socket.inet_ntoa(answer[20:24])
    return None
