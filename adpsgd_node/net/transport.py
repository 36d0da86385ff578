"""Define the interface between the daemon and the transports that carry its messages.

A transport moves opaque messages (bytes of the published protobuf schema) between nodes: unary calls and bidirectional
streams. It does not interpret them. `grpc_transport` is the implementation for production; `tests/support/memory_net`
has a deterministic one with injected faults. `tests/conformance/test_transport.py` runs one suite over both.

Rules for both: at each end of a stream at most one task sends and one receives; cancelling a `receive` breaks the
stream; a peer never cancels a handler, so a unary handler runs on after the caller's deadline.

For each inbound call, the transport identifies the caller in `CALLER` and `PROVEN_NAMES`. The handler calls
`check_caller_name` for each name that the caller claims, which checks the name against the caller's certificate.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import ipaddress
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import NamedTuple
from urllib.parse import unquote

from adpsgd_node.errors import ImpersonationError, StreamBrokenError
from adpsgd_node.ids import Address

Message = bytes | memoryview
"""An encoded message. It must not be modified after it was passed to a transport."""

BULK_BYTES = 4 << 20
"""Size of a model in fp32, or of a file, from which its streams are opened with `bulk`. They may then get several
connections. Smaller data gains little by that, and on a very slow link the connections would overflow its queue."""

HANDSHAKE_S = 20.0
"""Time for a new connection of any kind to complete its handshakes, in seconds; gRPC's own default. They take several
round trips, and one round trip takes seconds while a model fills the queue of a slow link."""
SILENCE_S = 30.0
"""Time for either end of a large stream to wait for the other, in addition to the time of the data (`time_limit_s`)."""
SLOWEST_BYTES_PER_S = 8 << 10
"""Slowest rate expected of a stream that works. Several streams share a node's link."""
BUFFERED_BYTES = 1 << 20
"""Sent data that may still wait in the buffers of a slow stream's connections. The next message waits behind it."""

UnaryHandler = Callable[[bytes], Awaitable[bytes]]
"""Answers one call. Must never wait for an outbound call (invariant 3). A `WireError` it raises is sent to the peer."""

CALLER: ContextVar[str] = ContextVar("CALLER", default="")
"""Remote address of the call as gRPC writes it, such as `ipv4:127.0.0.1:50000`; empty: unknown."""

PROVEN_NAMES: ContextVar[frozenset[str] | None] = ContextVar("PROVEN_NAMES", default=None)
"""Names in the caller's certificate; None: certificates prove no names in this run."""

TRAINING: ContextVar[str] = ContextVar("TRAINING", default="")
"""The label of the training to which a call belongs, for its caller and for its handler; see `net.of_training`."""

TRAINING_KEY = "adpsgd-training"
"""The key of gRPC's metadata that has this label, unless it is empty."""


class Method(enum.Enum):
    """Unary methods; the value is the gRPC path."""

    DELIVER = "/adpsgd.v1.Membership/Deliver"
    JOIN = "/adpsgd.v1.Membership/Join"
    DIAL_BACK = "/adpsgd.v1.Membership/DialBack"
    NAME = "/adpsgd.v1.Membership/Name"
    CODE = "/adpsgd.v1.Membership/DescribeCode"
    SETTLE = "/adpsgd.v1.Exchange/Settle"
    COMPARE = "/adpsgd.v1.Exchange/Compare"
    OFFER = "/adpsgd.v1.Model/Offer"
    WORLD = "/adpsgd.v1.Model/World"
    SHARE = "/adpsgd.v1.Samples/Share"
    REPORT = "/adpsgd.v1.Agreement/Report"
    KEPT = "/adpsgd.v1.Agreement/Kept"
    RELAY_WAIT = "/adpsgd.v1.Relay/Wait"
    RELAY_CALL = "/adpsgd.v1.Relay/Call"


class StreamMethod(enum.Enum):
    """Bidirectional streams; the value is the gRPC path."""

    UPLOAD = "/adpsgd.v1.Membership/Upload"
    EXCHANGE = "/adpsgd.v1.Exchange/Converse"
    FETCH = "/adpsgd.v1.Model/Fetch"
    UPDATE = "/adpsgd.v1.ParameterServer/Update"
    SNAPSHOT = "/adpsgd.v1.Export/Snapshot"
    AVERAGE = "/adpsgd.v1.Agreement/Average"
    RELAY_CARRY = "/adpsgd.v1.Relay/Carry"


class Stream(ABC):
    """One end of a bidirectional stream. Messages arrive in order, each completely or not at all."""

    @abstractmethod
    async def send(self, message: Message) -> None:
        """Send one message; waits while the peer's receive window is full. Raises `StreamBrokenError`."""

    def send_now(self, message: Message, *, last: bool = False) -> bool:  # noqa: ARG002 - most streams must wait
        """Send one message if that is possible without waiting. Returns False if not: then use `send`.

        last: also end this side of the stream. Must not be called while a task is in `send`.
        """
        return False

    @abstractmethod
    async def receive(self) -> bytes | None:
        """Wait for the next message; None once the peer has cleanly ended its side. Raises `StreamBrokenError`."""

    @abstractmethod
    async def end(self) -> None:
        """End the caller's side of the stream: no further message follows. Only the caller may call this."""

    @abstractmethod
    def cancel(self) -> None:
        """Break the stream now; the other end sees `StreamBrokenError`. Never blocks, may be repeated."""


def time_limit_s(size_bytes: int) -> float:
    """Return how long to wait for so many bytes of a stream, whether they are sent or received."""
    return SILENCE_S + size_bytes / SLOWEST_BYTES_PER_S


@contextlib.asynccontextmanager
async def broken_after(timeout_s: float | None, missed: str) -> AsyncIterator[None]:
    """Limit a wait on a stream; raise `StreamBrokenError` after it. missed: what the other node has not done."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise StreamBrokenError(f"{missed} for {timeout_s:g} s") from None


StreamHandler = Callable[[Stream], Awaitable[None]]
"""Serves one stream; when it returns the stream ends cleanly, when it raises the stream breaks."""


class Arrivals(NamedTuple):
    """Counts of the connections that have come to a node's port."""

    calls: int
    """Those from other machines that have carried calls."""
    knocks: int
    """Those that were closed without a byte, as those of `Membership/DialBack` are."""


class Transport(ABC):
    """The network interface of one node."""

    @abstractmethod
    async def serve(
        self, unary: Mapping[Method, UnaryHandler], streams: Mapping[StreamMethod, StreamHandler]
    ) -> Address:
        """Start to serve calls from peers. Returns the bound address. Raises `BindError` naming address and fix."""

    @abstractmethod
    async def call(self, peer: Address, method: Method, request: bytes, *, timeout_s: float) -> bytes:
        """Make one unary call. Raises `UnreachableError`, `DeadlineError` or `RemoteError`."""

    @abstractmethod
    async def open(self, peer: Address, method: StreamMethod, *, bulk: bool = False) -> Stream:
        """Open a stream to `peer`. May raise `UnreachableError` now, or `StreamBrokenError` at first use.

        bulk: much data will follow, so the transport may take longer to open the stream if that makes sending cheaper.
        """

    def expect(self, peer: Address, name: str) -> None:  # noqa: ARG002 - most transports cannot prove names
        """Set the node name expected at `peer`. A transport that can prove names then accepts no other node there."""
        return

    def arrivals(self) -> Arrivals | None:
        """Return how many connections have come to this node; None if the transport has no connections."""
        return None

    @abstractmethod
    async def close(self, *, grace_s: float) -> None:
        """Stop serving: handlers get `grace_s` seconds to end, then their streams break. Closes all connections."""


def check_caller_name(name: str) -> None:
    """Raise `ImpersonationError` if the caller's certificate does not prove the node name `name`."""
    proven = PROVEN_NAMES.get()
    if proven is not None and name not in proven:
        names = ", ".join(sorted(proven)) or "no node name"
        raise ImpersonationError(
            f"node {name!r} uses a certificate that is issued to {names}: start node {name!r} with a --name from its "
            f"certificate, or with a certificate that has the DNS name {name}"
        )


def caller_host() -> str:
    """Return the IP address of the caller; empty if it has none, as on a unix socket."""
    kind, _, address = unquote(CALLER.get()).partition(":")
    if kind not in ("ipv4", "ipv6"):
        return ""
    found = ipaddress.ip_address(address.rpartition(":")[0].strip("[]"))
    mapped = found.ipv4_mapped if isinstance(found, ipaddress.IPv6Address) else None
    return str(mapped or found)


def caller_port() -> int:
    """Return the port of a caller that has an IP address."""
    return int(CALLER.get().rpartition(":")[2])
