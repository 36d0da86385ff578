"""Keep a limited number of gRPC channels to peers open, and replace those that get no answer.

A channel that cannot connect retries at growing intervals and rarely resolves the peer's host name again; an open one
waits for TCP to retransmit after a network failure. So a channel is retired after a call without an answer: the next
call opens a new one and resolves the name again. The callers thus decide how often to retry, and the first call after
the network has healed gets through.

A channel that was opened with outdated certificates is retired as well. Running calls finish on it, so keys can be
replaced without interrupting anything.

`client_options` and `server_options` build matching gRPC options for the two ends of a channel. gRPC silently ignores
unknown options, so only those of an allow-list are used; tests check that the installed gRPC still supports each of
them.
"""

from __future__ import annotations

import asyncio
import os
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import grpc
import grpc.aio

from adpsgd_node.errors import ConfigError, UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.tls.certificates import Certificates
from adpsgd_node.net.transport import HANDSHAKE_S
from adpsgd_node.recent import RecentDict
from adpsgd_node.wire import limits

MAX_SILENT_CALLS = 2
"""Unanswered calls in a row after which an open connection counts as lost; a single one may mean a busy peer."""

MAX_NAMES = 8192
"""Most addresses whose expected node name is remembered; a further one replaces the oldest."""

ALLOWED_OPTIONS = frozenset(
    {
        "grpc.client_idle_timeout_ms",
        "grpc.enable_http_proxy",
        "grpc.http2.max_pings_without_data",
        "grpc.http2.min_ping_interval_without_data_ms",
        "grpc.initial_reconnect_backoff_ms",
        "grpc.keepalive_permit_without_calls",
        "grpc.keepalive_time_ms",
        "grpc.keepalive_timeout_ms",
        "grpc.max_allowed_incoming_connections",
        "grpc.max_connection_age_ms",
        "grpc.max_receive_message_length",
        "grpc.max_reconnect_backoff_ms",
        "grpc.max_send_message_length",
        "grpc.min_reconnect_backoff_ms",
        "grpc.server_handshake_timeout_ms",
        "grpc.so_reuseport",
        "grpc.use_local_subchannel_pool",
    }
)

_KEEPALIVE_FLOOR_S = 10.0
_PING_TOLERANCE = 0.5  # clocks and queues shift pings, so servers accept this part of the minimum


@dataclass(slots=True, eq=False)
class _Entry:
    channel: grpc.aio.Channel
    certificates: Certificates | None
    users: int = 0
    """Number of callers that have acquired the channel and not released it."""
    silent_calls: int = 0
    """Unanswered calls since the last answer."""


class ChannelCache:
    """One channel per address. At the limit, a new channel replaces the one that was unused longest."""

    def __init__(self, credentials: Credentials, config: LinkConfig) -> None:
        self._credentials = credentials
        self._options = client_options(config)
        self._limit = config.max_channels
        self._entries: OrderedDict[Address, _Entry] = OrderedDict()
        self._retired: dict[grpc.aio.Channel, _Entry] = {}  # replaced, but running calls still use them
        self._closing: set[asyncio.Task[None]] = set()
        self._names: RecentDict[Address, str] = RecentDict(MAX_NAMES)
        self._closed = False

    def __len__(self) -> int:
        return len(self._entries)

    async def acquire(self, peer: Address) -> grpc.aio.Channel:
        """Return the channel to `peer`, which stays open until it is released. Raises `UnreachableError`."""
        if self._closed:
            raise UnreachableError(f"cannot reach {peer}: this node is shutting down")
        certificates = self._credentials.current()
        entry = self._entries.get(peer)
        if entry is not None and entry.certificates is not certificates:
            self.retire(peer, entry.channel)
            entry = None
        evicted = None
        if entry is None:
            evicted = self._make_room(peer)
            channel = self._credentials.channel(peer, self._options, self._names.get(peer, ""))
            entry = self._entries[peer] = _Entry(channel, certificates)
        self._entries.move_to_end(peer)
        entry.users += 1
        if evicted is not None:
            try:
                await evicted.close(None)
            except BaseException:
                entry.users -= 1
                raise
        return entry.channel

    def release(self, peer: Address, channel: grpc.aio.Channel) -> None:
        """Release a channel that `acquire` returned."""
        entry = self._entry(peer, channel)
        if entry is None:  # closed in the meantime
            return
        entry.users -= 1
        if entry.users == 0 and self._retired.pop(channel, None) is not None:
            self._close_soon(channel)

    @asynccontextmanager
    async def lease(self, peer: Address) -> AsyncIterator[grpc.aio.Channel]:
        """Acquire the channel to `peer`, and release it when the block ends."""
        channel = await self.acquire(peer)
        try:
            yield channel
        finally:
            self.release(peer, channel)

    def call_answered(self, peer: Address, channel: grpc.aio.Channel) -> None:
        """Record that the peer answered a call."""
        entry = self._entry(peer, channel)
        if entry is not None:
            entry.silent_calls = 0

    def call_unanswered(self, peer: Address, channel: grpc.aio.Channel) -> None:
        """Record an unanswered call. Retires a channel that is not connected, or after `MAX_SILENT_CALLS` of them."""
        entry = self._entry(peer, channel)
        if entry is None:
            return
        entry.silent_calls += 1
        connected = channel.get_state() is grpc.ChannelConnectivity.READY
        if not connected or entry.silent_calls >= MAX_SILENT_CALLS:
            self.retire(peer, channel)

    def retire(self, peer: Address, channel: grpc.aio.Channel) -> None:
        """Use `channel` for no further call: the next one connects again. Running calls may finish on it."""
        entry = self._entries.get(peer)
        if entry is None or entry.channel is not channel:
            return
        del self._entries[peer]
        if entry.users:
            self._retired[channel] = entry
        else:
            self._close_soon(channel)

    def expect(self, peer: Address, name: str) -> None:
        """Accept only the node `name` at `peer`, where certificates prove names."""
        if self._names.get(peer) == name or not self._credentials.proves_names:
            return
        self._names[peer] = name
        if (entry := self._entries.get(peer)) is not None:
            self.retire(peer, entry.channel)

    def expected_name(self, peer: Address) -> str:
        """Return the name of the node that must answer at `peer`; empty: any node may."""
        return self._names.get(peer, "")

    async def close(self) -> None:
        """Close all channels, which breaks the calls that still run on them."""
        self._closed = True
        while self._entries:
            _, entry = self._entries.popitem()
            await entry.channel.close(None)
        while self._retired:
            channel, _ = self._retired.popitem()
            await channel.close(None)
        await asyncio.gather(*self._closing)

    def _entry(self, peer: Address, channel: grpc.aio.Channel) -> _Entry | None:
        """Return the entry of a channel, whether in use for new calls or retired; None: it is closed."""
        entry = self._entries.get(peer)
        return entry if entry is not None and entry.channel is channel else self._retired.get(channel)

    def _close_soon(self, channel: grpc.aio.Channel) -> None:
        task = asyncio.get_running_loop().create_task(channel.close(None), name="close a channel")
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    def _make_room(self, peer: Address) -> grpc.aio.Channel | None:
        """At the limit, remove the channel that was unused longest, and return it to be closed; else return None.

        Raises `UnreachableError` if all are in use. `peer`: named in that error.
        """
        if len(self._entries) < self._limit:
            return None
        for address, entry in self._entries.items():
            if entry.users == 0:
                del self._entries[address]
                return entry.channel
        raise UnreachableError(f"cannot reach {peer}: all {self._limit} connections (max_channels) are in use")


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkConfig:
    """Keepalive, reconnection and limits of gRPC connections."""

    keepalive_s: float = 20.0
    """Idle time after which a ping checks a connection, in seconds; at least 10, the minimum of gRPC clients."""
    keepalive_timeout_s: float = 10.0
    """Time to wait for the answer to such a ping before the connection counts as broken."""
    reconnect_initial_s: float = 0.1
    """Delay before the first attempt to reconnect."""
    reconnect_max_s: float = 2.0
    """Longest delay between attempts to reconnect: a peer that is back is found within this time."""
    idle_s: float = 10.0
    """A connection without calls is closed by its caller after one to two times this; the next call opens a new one. So
    a node keeps connections only to the few peers that it calls often, and sends no keepalive pings on unused ones."""
    max_channels: int = 64
    """Most open connections; at the limit, a new one replaces the one that was idle longest."""
    max_connections: int = 4096
    """Most connections that a server accepts, and at most a sixth of the files that the process may open."""
    handshake_s: float = HANDSHAKE_S
    """Time for a new connection to complete the handshakes of TCP, TLS and HTTP/2. A call with a shorter deadline still
    fails at that deadline."""
    max_concurrent_calls: int = 256
    """Most calls and streams served at the same time; further ones are refused immediately."""
    max_connection_age_s: float = 3600.0
    """Age at which a server closes a connection, so that the client connects and authenticates again; running calls
    finish first."""

    def __post_init__(self) -> None:
        if self.keepalive_s < _KEEPALIVE_FLOOR_S:
            raise ConfigError(f"keepalive_s is {self.keepalive_s}, but gRPC allows no less than {_KEEPALIVE_FLOOR_S}")
        if min(self.max_channels, self.max_concurrent_calls) < 1:
            raise ConfigError("max_channels and max_concurrent_calls must be at least 1")


def client_options(config: LinkConfig) -> tuple[tuple[str, int], ...]:
    return _checked(
        *_common_options(config),
        ("grpc.client_idle_timeout_ms", _ms(config.idle_s)),
        # peers are dialed directly: a proxy set in the environment is meant for web traffic
        ("grpc.enable_http_proxy", 0),
        ("grpc.initial_reconnect_backoff_ms", _ms(config.reconnect_initial_s)),
        ("grpc.max_reconnect_backoff_ms", _ms(config.reconnect_max_s)),
        # despite its name, this is the time limit of one attempt to connect
        ("grpc.min_reconnect_backoff_ms", _ms(config.handshake_s)),
        # each transport owns its connections; by default gRPC shares them between all channels of a process
        ("grpc.use_local_subchannel_pool", 1),
    )


def server_options(config: LinkConfig) -> tuple[tuple[str, int], ...]:
    return _checked(
        *_common_options(config),
        # accept any interval that a client may use: gRPC closes connections that send pings more often than allowed
        ("grpc.http2.min_ping_interval_without_data_ms", _ms(_KEEPALIVE_FLOOR_S * _PING_TOLERANCE)),
        ("grpc.max_connection_age_ms", _ms(config.max_connection_age_s)),
        # checkpoints need descriptors, too
        ("grpc.max_allowed_incoming_connections", min(config.max_connections, os.sysconf("SC_OPEN_MAX") // 2)),
        ("grpc.server_handshake_timeout_ms", _ms(config.handshake_s)),
        # if enabled, a second process on the same port would silently receive half of the connections
        ("grpc.so_reuseport", 0),
    )


def _common_options(config: LinkConfig) -> tuple[tuple[str, int], ...]:
    return (
        ("grpc.keepalive_time_ms", _ms(config.keepalive_s)),
        ("grpc.keepalive_timeout_ms", _ms(config.keepalive_timeout_s)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.max_receive_message_length", limits.MAX_MESSAGE_BYTES),
        ("grpc.max_send_message_length", limits.MAX_MESSAGE_BYTES),
    )


def _checked(*options: tuple[str, int]) -> tuple[tuple[str, int], ...]:
    """Return these options; all of them must be in `ALLOWED_OPTIONS`."""
    assert {name for name, _ in options} <= ALLOWED_OPTIONS, options
    return options


def _ms(seconds: float) -> int:
    return round(seconds * 1000)
