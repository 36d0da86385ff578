"""Find out, before a node joins, whether others can connect to it, and at which address.

The seed is asked to connect to this node's port at the host that it sees the call come from (`dial_back`). This comes
before the first request to join, so that the run never hears of an address that leads nowhere.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.own_address import is_own_host
from adpsgd_node.errors import ConfigError, DeadlineError, TransportError, UnreachableError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, RunId
from adpsgd_node.net.transport import Arrivals, Method, Transport
from adpsgd_node.settings.address import is_ip_address, is_loopback, is_wildcard, join_address, split_address
from adpsgd_node.wire.dial_back import DialBackRequest, decode_dial_back_response, encode_dial_back_request

CALL_TIMEOUT_S = 4.0
LOOKS, POLL_EVERY_S = 100, 0.025
"""The wait for the seed's connection. It is counted in turns of the event loop, so that a stall cannot use it up."""


def as_outbound_only(config: NodeConfig) -> NodeConfig:
    """Return the settings with `--outbound-only`. Raises `ConfigError` if they do not allow that."""
    return replace(config, network=replace(config.network, outbound_only=True))


def is_undecided(config: NodeConfig) -> bool:
    """Return whether the settings leave it to the node to find out how others reach it."""
    network = config.network
    if network.outbound_only or network.advertise or not is_ip_address(split_address(network.listen)[0]):
        return False
    try:
        as_outbound_only(config)
    except ConfigError:
        return False
    return True


class Reachability:
    """The test of one node."""

    def __init__(
        self, config: NodeConfig, address: Address, transport: Transport, differs: Callable[[Address | None], None]
    ) -> None:
        """address: the one that the node would advertise.

        differs: called if others reach the node at another address; with None if they cannot connect at all.
        """
        self._config = config
        self._address = address
        self._transport = transport
        self._differs = differs

    async def confirm(self, seed: Address) -> bool:
        """Return whether to join with the present address; otherwise `differs` was called.

        Raises `UnreachableError` or `DeadlineError` if the seed does not answer.
        """
        before = self._transport.arrivals()
        if before is None or before.calls:
            return True
        seen = await self._ask_to_connect(seed)
        listening, port = split_address(self._config.network.listen)[0], split_address(self._address)[1]
        # The seed connects to another address of this machine than the one on which the node listens.
        elsewhere = not is_wildcard(listening) and seen != listening and is_own_host(seen)
        if not is_ip_address(seen) or elsewhere:
            return True
        if not await self._is_connected_to(before):
            self._differs(None)
            return False
        if is_loopback(seen) or (found := join_address(seen, port)) == self._address:
            return True
        self._differs(found)
        return False

    async def _ask_to_connect(self, seed: Address) -> str:
        """Return the host to which the seed connects; empty if it does not, as version 0.1.0 cannot."""
        config, port = self._config, split_address(self._address)[1]
        request = DialBackRequest(protocol=PROTOCOL_VERSION, run_id=RunId(config.run), source=config.name, port=port)
        try:
            data = await self._transport.call(
                seed, Method.DIAL_BACK, encode_dial_back_request(request), timeout_s=CALL_TIMEOUT_S
            )
            answer = decode_dial_back_response(data)
        except (UnreachableError, DeadlineError):
            raise
        except (TransportError, WireError):
            return ""
        return "" if answer.refusal is not None else answer.caller_address

    async def _is_connected_to(self, before: Arrivals) -> bool:
        """Wait for a further connection; return whether one has come."""
        for _ in range(LOOKS):
            if self._transport.arrivals() != before:
                return True
            await asyncio.sleep(POLL_EVERY_S)  # the transport only counts
        return False
