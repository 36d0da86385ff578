"""Find the address at which other machines reach this node."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Sequence
from dataclasses import replace

from adpsgd_node.daemon.config.settings import NetworkConfig
from adpsgd_node.daemon.membership.resolve import LOOKUP_TIMEOUT_S, look_up
from adpsgd_node.errors import ConfigError, UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.net.interfaces import Rank, interface_addresses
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


async def advertised_address(network: NetworkConfig) -> Address:
    """Return the address that peers dial: --advertise, or else --listen.

    If --listen stands for all addresses, this is the local address on the route to a seed, or without a seed on another
    machine the best of `own_address`. Raises `ConfigError` when this machine has only loopback addresses.
    """
    host, port = split_address(network.listen)
    if network.advertise or network.outbound_only or not is_wildcard(host):
        return network.advertise or network.listen
    towards_seeds = [own for _, (own, _) in await _routes(network)]
    if ":" not in host:  # the node listens on IPv6 as well, but more machines can call an IPv4 address
        towards_seeds.sort(key=lambda own: ":" in own)
    found = next((own for own in towards_seeds if not is_loopback(own)), "") or own_address()
    if not found:
        raise ConfigError(
            f"listen = {network.listen}: this machine has no address that other machines can reach; to train on this "
            "machine alone, set --listen 127.0.0.1:7400. If a router forwards connections to this machine, give the "
            "router's address with --advertise HOST:PORT"
        )
    return join_address(found, port)


def own_address() -> str:
    """Return the address of this machine that others most likely reach; empty if it has only loopback."""
    return next((one.host for one in interface_addresses()), "")


def without_own_bridges(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return the addresses of another machine without those that a bridge here has, too, unless none would be left.

    Most machines with Docker have 172.17.0.1, so a call to that address would stay on this machine.
    """
    bridges = {one.host for one in interface_addresses() if one.rank is Rank.BRIDGE}
    return tuple(one for one in addresses if one.rpartition(":")[0].strip("[]") not in bridges) or tuple(addresses)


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
