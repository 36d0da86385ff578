"""Find out, before a node joins, whether others can connect to it, and at which address.

The starting node (`Reachability`) asks a seed to connect to the node's port, at the host that the seed sees the call
come from. This happens before the first request to join, so that the run never hears of an address that leads nowhere.

The seed (`DialBack`) connects once, and never to any other address. Its answer neither waits for the connection nor
reports the result: only the node that listens at that address sees whether the connection arrives.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from adpsgd_node.core.joining.mismatch import protocols_differ
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.own_address import is_own_host
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.errors import ConfigError, DeadlineError, TransportError, UnreachableError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, RunId
from adpsgd_node.net.transport import Arrivals, Method, Transport, caller_host, check_caller_name
from adpsgd_node.settings.address import is_ip_address, is_loopback, is_wildcard, join_address, split_address
from adpsgd_node.wire.membership import (
    DialBackRequest,
    DialBackResponse,
    decode_dial_back_request,
    decode_dial_back_response,
    encode_dial_back_request,
    encode_dial_back_response,
)

CALL_TIMEOUT_S = 4.0
POLLS, POLL_EVERY_S = 100, 0.025
"""The wait for the seed's connection. It is counted in turns of the event loop, so that a stall cannot use it up."""

CONNECT_TIMEOUT_S = 3.0
WINDOW_S = 60.0
MAX_FOR_ONE = 8
"""Most connections to one address within `WINDOW_S`."""
MAX_IN_ALL = 64
"""Most connections for all callers together within `WINDOW_S`."""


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
    """Tests whether other nodes can connect to this node."""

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
        port, (seed_host, seed_port) = split_address(self._address)[1], split_address(seed)
        if seed_port == port and is_own_host(seed_host):  # this node itself, which a token may name as a member
            return True
        if not (seen := await self._ask_to_connect(seed)):
            return True
        if not await self._is_connected_to(before):
            self._differs(None)
            return False
        if is_loopback(seen) or (found := join_address(seen, port)) == self._address:
            return True
        self._differs(found)
        return False

    async def is_open(self, peer: Address) -> bool | None:
        """Return whether a peer can connect to this node at its present address; None if the peer cannot test that."""
        before, host = self._transport.arrivals(), split_address(self._address)[0]
        try:
            if before is None or not (seen := await self._ask_to_connect(peer)):
                return None
        except (UnreachableError, DeadlineError):
            return None
        # If the machine or its router has got another address, the open port is of no use to the peers.
        return await self._is_connected_to(before) and (seen == host or is_own_host(host))

    async def _ask_to_connect(self, seed: Address) -> str:
        """Return the host to which the seed connects; empty if that tests nothing, or if it refuses."""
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
        seen, listening = answer.caller_address, split_address(config.network.listen)[0]
        if answer.refusal is not None or not is_ip_address(seen):
            return ""
        # The seed connects to another address of this machine than the one on which the node listens.
        elsewhere = not is_wildcard(listening) and seen != listening and is_own_host(seen)
        return "" if elsewhere else seen

    async def _is_connected_to(self, before: Arrivals) -> bool:
        """Wait for a further connection; return whether one has come."""
        for _ in range(POLLS):
            if self._transport.arrivals() != before:
                return True
            await asyncio.sleep(POLL_EVERY_S)  # the transport only counts
        return False


class DialBack:
    """The server side of `Membership/DialBack`."""

    def __init__(self, run_id: RunId, tasks: Tasks) -> None:
        self._run_id = run_id
        self._tasks = tasks
        self._dialed: deque[tuple[float, str]] = deque(maxlen=MAX_IN_ALL)
        """Time and host of each recent connection."""

    async def answer(self, data: bytes) -> bytes:
        """Return the address that the caller is seen at, and begin to connect to its port there."""
        request = decode_dial_back_request(data)
        check_caller_name(request.source)
        host, now = caller_host(), asyncio.get_running_loop().time()
        refusal = self._refusal(request, host, now)
        if refusal is None:
            self._dialed.append((now, host))
            self._tasks.start(f"dial back to {host}", _connect(host, request.port))
        return encode_dial_back_response(
            DialBackResponse(refusal=refusal, caller_address=host, clock_ms=time.time_ns() // 1_000_000)
        )

    def _refusal(self, request: DialBackRequest, host: str, now: float) -> Refusal | None:
        """Return why this node does not connect to the caller's `host`; None: it does."""
        if request.protocol != PROTOCOL_VERSION:
            detail = protocols_differ("it", request.source, request.protocol)
            return Refusal(RefusalReason.PROTOCOL, detail)
        if request.run_id != self._run_id:
            return Refusal(RefusalReason.RUN, f"it belongs to run {self._run_id!r}, not {request.run_id!r}")
        if not host:
            return Refusal(RefusalReason.FULL, "it sees no address of the caller that it could connect to")
        while self._dialed and now - self._dialed[0][0] >= WINDOW_S:
            self._dialed.popleft()
        if len(self._dialed) >= MAX_IN_ALL or sum(host == other for _, other in self._dialed) >= MAX_FOR_ONE:
            return Refusal(
                RefusalReason.FULL, "it has tested too many connections in the last minute. Try again in a minute"
            )
        return None


async def _connect(host: str, port: int) -> None:
    """Connect, and close at once. The node that listens there sees whether it works."""
    with contextlib.suppress(OSError):  # TimeoutError is one, too
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port)
            writer.close()
