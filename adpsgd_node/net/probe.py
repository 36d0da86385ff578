"""Open bare TCP connections, to find out which of several addresses leads somewhere, and why a call got no answer."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence

from adpsgd_node.errors import TransportError, WireError
from adpsgd_node.ids import Address
from adpsgd_node.net.interfaces import interface_addresses
from adpsgd_node.settings.address import MAX_SEEDS, split_address

CONNECT_S = 2.0
"""Time for any of several addresses to accept a connection."""
HEAD_START_S = 0.25
"""Time that earlier addresses still get after a later one has accepted a connection."""

SILENCE = "connected, then silence"
"""Begins the reason why a call to an open port has failed. Advice to open the port would then be wrong."""
SAFE_MTU = 1280
"""The smallest MTU that IPv6 allows, which tunnels therefore carry."""


async def reachable_first(addresses: Sequence[Address]) -> tuple[Address, ...]:
    """Connect to all addresses at once; return them with those first that accept, and otherwise in the given order."""
    if len(addresses) < 2:
        return tuple(addresses)
    attempts = {one: asyncio.create_task(_connect(one, CONNECT_S)) for one in dict.fromkeys(addresses[:MAX_SEEDS])}
    try:
        for connected in asyncio.as_completed(attempts.values()):
            if await connected:
                break
        await asyncio.wait([attempts[addresses[0]]], timeout=HEAD_START_S)
        accept = [address for address, attempt in attempts.items() if attempt.done() and attempt.result()]
    finally:
        await _cancel(list(attempts.values()))
    return tuple(dict.fromkeys([*accept, *addresses]))


async def first_answer(
    addresses: Sequence[Address], ask: Callable[[Address], Awaitable[str]]
) -> tuple[str, list[TransportError | WireError]]:
    """Ask the best of `reachable_first`, and if that fails all others at once.

    Returns the first answer, or else an empty text and the error of each address. The best one is asked alone, as
    several addresses may lead to one node, which should get the question only once.
    """
    failures: dict[Address, TransportError | WireError] = {}

    async def attempt(address: Address) -> str:
        try:
            return await ask(address)
        except (TransportError, WireError) as error:
            failures[address] = error
            return ""

    ranked = await reachable_first(addresses)
    for group in (ranked[:1], ranked[1:]):
        attempts = [asyncio.create_task(attempt(address)) for address in group]
        try:
            for answered in asyncio.as_completed(attempts):
                if answer := await answered:
                    return answer, []
        finally:
            await _cancel(attempts)
    return "", [failures[address] for address in addresses]


async def _cancel(tasks: Sequence[asyncio.Task[str]]) -> None:
    """Cancel tasks, and wait until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def why_unanswered(peer: Address, timeout_s: float) -> str:
    """Return why a call to `peer` may have got no answer, after trying for `timeout_s` to connect there.

    The packets that open a connection are small. So they pass a path that drops large ones, while a handshake does not.
    """
    own_host = await _connect(peer, timeout_s)
    if not own_host:
        return "no connection in time"
    interface = next((one.interface for one in interface_addresses() if one.host == own_host), "INTERFACE")
    return (
        f"{SILENCE}. Either the node there hangs, or the path drops large packets, as some VPNs do; then lower this "
        f"machine's MTU with `sudo ip link set dev {interface} mtu {SAFE_MTU}`"
    )


async def _connect(address: Address, timeout_s: float) -> str:
    """Connect, and close at once. Return this machine's address on that connection; empty if there was none."""
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError, ValueError):  # a timeout, too; and a seed in DNS is not an address
        async with asyncio.timeout(timeout_s):
            connection, _ = await loop.create_connection(asyncio.Protocol, *split_address(address))
        connection.close()
        return str(connection.get_extra_info("sockname")[0])
    return ""
