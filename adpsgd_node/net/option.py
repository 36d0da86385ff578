"""Build matching gRPC channel options for clients and servers.

gRPC silently ignores unknown options, so only those of an allow-list are used; tests check that the installed gRPC
still supports each of them.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

from adpsgd_node.errors import ConfigError
from adpsgd_node.wire import limits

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
    connect_timeout_s: float = 5.0
    """Timeout of one attempt to connect; a call with a shorter deadline still fails at that deadline."""
    idle_s: float = 10.0
    """A connection without calls is closed by its caller after one to two times this; the next call opens a new one. So
    a node keeps connections only to the few peers that it calls often, and sends no keepalive pings on unused ones."""
    max_channels: int = 64
    """Most open connections; at the limit, a new one replaces the one that was idle longest."""
    max_connections: int = 4096
    """Most connections that a server accepts, and at most half of the files that the process may open."""
    handshake_s: float = 10.0
    """Time for such a connection to complete the handshakes of TLS and HTTP/2."""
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


_KEEPALIVE_FLOOR_S = 10.0
_PING_TOLERANCE = 0.5  # clocks and queues shift pings, so servers accept this part of the minimum


def client_options(config: LinkConfig) -> tuple[tuple[str, int], ...]:
    return _checked(
        *_common_options(config),
        ("grpc.client_idle_timeout_ms", _ms(config.idle_s)),
        # peers are dialed directly: a proxy set in the environment is meant for web traffic
        ("grpc.enable_http_proxy", 0),
        ("grpc.initial_reconnect_backoff_ms", _ms(config.reconnect_initial_s)),
        ("grpc.max_reconnect_backoff_ms", _ms(config.reconnect_max_s)),
        ("grpc.min_reconnect_backoff_ms", _ms(config.connect_timeout_s)),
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
