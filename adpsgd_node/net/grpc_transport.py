"""Carry the daemon's messages over gRPC: one server, one warm channel per peer, messages as opaque bytes."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
import weakref
from collections.abc import Mapping

import grpc.aio

from adpsgd_node.errors import BindError, DeadlineError, HandshakeError, TransportError, UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.net.acceptor import why_not_bound
from adpsgd_node.net.bulk.dialer import BulkDialer
from adpsgd_node.net.bulk.link_meter import LinkMeter
from adpsgd_node.net.bulk.listener import BulkListener
from adpsgd_node.net.bulk.pool import (
    BULK_KEY,
    SEAL_KEY,
    BulkCallerStream,
    ConnectionPool,
    PooledConnection,
    metadata_value,
)
from adpsgd_node.net.bulk.secret import SALT_BYTES, read_secret
from adpsgd_node.net.bulk.striped_socket import BulkConnection
from adpsgd_node.net.channel import ChannelCache, LinkConfig, server_options
from adpsgd_node.net.credentials import Credentials, split_address
from adpsgd_node.net.grpc_handler import HandlerSet
from adpsgd_node.net.grpc_stream import RPC_FAILURES, CallerStream, failed_call, task_is_cancelled
from adpsgd_node.net.probe import why_unanswered
from adpsgd_node.net.shared_port import OTHER_USER, PRIVATE_HOST, SharedPort, listens_for_other_user, may_call
from adpsgd_node.net.tls.diagnosis import why_refused
from adpsgd_node.net.transport import (
    TRAINING,
    TRAINING_KEY,
    Arrivals,
    Method,
    Stream,
    StreamHandler,
    StreamMethod,
    Transport,
    UnaryHandler,
    caller_host,
    caller_port,
)
from adpsgd_node.wire import limits

_log = logging.getLogger(__name__)

_NAMED_OTHERWISE = ("Hostname Verification", "is not in peer certificate")
"""Parts of gRPC's error for a certificate without the expected name; the second is from older versions, such as
1.64."""
OFFER_S = 10.0
"""Time for a peer to answer with its tickets for bulk connections, in seconds."""

_EXPLAINED = frozenset({Method.JOIN, Method.OFFER, Method.DIAL_BACK, Method.NAME})
"""Calls with which a node or a CLI command contacts a run. If one fails, the cause is examined for the user."""
_PROBE_SHARE = 0.2
"""Part of its time limit by which such a call takes longer if it gets no answer, to test whether the port is open."""


class GrpcTransport(Transport):
    """One node's gRPC server and channels; belongs to the event loop that first uses it."""

    def __init__(
        self, listen: Address, *, credentials: Credentials | None = None, config: LinkConfig | None = None
    ) -> None:
        """`listen` is `host:port`; port 0 picks a free one. Raises `ConfigError` if it needs a key or --insecure."""
        self._listen = listen
        self._credentials = credentials or Credentials()
        self._credentials.check(listen)
        self._config = config or LinkConfig()
        self._channels = ChannelCache(self._credentials, self._config)
        self._listener = BulkListener(must_seal=self._credentials.secure)
        self._shared_port = SharedPort(self._config, self._listener.adopt)
        self._dialer = BulkDialer()
        self._pool = ConnectionPool()
        self._streams = weakref.WeakSet[CallerStream]()
        self._meter = LinkMeter()
        self._server: grpc.aio.Server | None = None
        self._handlers = HandlerSet({}, {})
        self._only_own_user = self._credentials.only_own_user(listen)
        self._port = 0
        self._refused_user = False

    async def serve(
        self, unary: Mapping[Method, UnaryHandler], streams: Mapping[StreamMethod, StreamHandler]
    ) -> Address:
        """Start the gRPC server, and listen. Returns the address."""
        assert self._server is None, "serve was called twice"
        handlers = HandlerSet(
            unary,
            streams,
            prove_names=self._credentials.proves_names,
            listener=self._listener if streams else None,
            caller=self._shared_port.caller,
            refusal=self._refusal,
        )
        server = grpc.aio.server(
            handlers=handlers.grpc_handlers(),
            options=server_options(self._config),
            maximum_concurrent_rpcs=self._config.max_concurrent_calls,
        )
        host, port = split_address(self._listen)
        try:
            self._port = self._shared_port.listen(host, port)
        except OSError as error:
            raise BindError(
                f"cannot listen on {self._listen}: {why_not_bound(error)}. Choose another port with --listen "
                "HOST:PORT, where port 0 picks a free port; each node also uses the port that is 1000 above its own. A "
                'script that starts its own node passes listen="127.0.0.1:0".'
            ) from None
        self._shared_port.private_port = self._credentials.bind(server, Address(f"{PRIVATE_HOST}:0"))
        await server.start()
        self._server, self._handlers = server, handlers
        return Address(f"{self._listen.rpartition(':')[0]}:{self._port}")

    def arrivals(self) -> Arrivals:
        return Arrivals(self._shared_port.calls, self._shared_port.knocks)

    def _refusal(self) -> str:
        """Return why the present caller is not served; empty if it is."""
        if not self._only_own_user:
            return ""
        host = caller_host()
        allowed = may_call((host, caller_port()), self._port, split_address(self._listen)[0]) if host else None
        if allowed is False and not self._refused_user:
            self._refused_user = True
            _log.warning("this node has refused a call, as %s", OTHER_USER)
        return {True: "", False: OTHER_USER, None: "the connection is closed"}[allowed]

    def _check_listener(self, peer: Address) -> None:
        """Raise `HandshakeError` if a call would reach another user."""
        if self._only_own_user and listens_for_other_user(*split_address(peer)):
            raise HandshakeError(OTHER_USER)

    async def call(self, peer: Address, method: Method, request: bytes, *, timeout_s: float) -> bytes:
        assert len(request) <= limits.MAX_MESSAGE_BYTES, f"{method.value}: a request of {len(request)} bytes"
        self._check_listener(peer)
        async with self._channels.lease(peer) as channel:
            began = time.monotonic()
            try:
                answer: bytes = await channel.unary_unary(method.value)(
                    request, timeout=timeout_s, wait_for_ready=False, metadata=_training() or None
                )
            except asyncio.CancelledError as error:
                if task_is_cancelled():
                    raise
                raise failed_call(peer, method.value, error) from error
            except RPC_FAILURES as error:
                failure = failed_call(peer, method.value, error)
                self._record_failure(peer, channel, failure)
                if method in _EXPLAINED and isinstance(failure, UnreachableError):
                    failure = await self._explain_refusal(peer, failure)
                elif method in _EXPLAINED and isinstance(failure, DeadlineError):
                    why = await why_unanswered(peer, _PROBE_SHARE * timeout_s)
                    failure = DeadlineError(f"cannot reach {peer}: {why}")
                raise failure from error
            self._channels.call_answered(peer, channel)
            self._meter.record_answer(peer, time.monotonic() - began)
        return answer

    async def open(self, peer: Address, method: StreamMethod, *, bulk: bool = False) -> Stream:
        """Open a stream over a pooled connection if much data follows or such streams are frequent; else over gRPC.

        The copy of a small model gets a pooled connection, too. Over gRPC and a slow link, the membership's pings would
        wait behind each of its chunks.
        """
        often = self._pool.record_stream(peer, method)
        if not (bulk or often or method is StreamMethod.FETCH) or self._dialer.recently_failed(peer):
            return await self._open(peer, method, connections=0)
        return await self._open(peer, method, connections=self._meter.begin(peer) if bulk else 1)

    async def _open(self, peer: Address, method: StreamMethod, *, connections: int) -> Stream:
        """Open a stream on a pooled connection of so many sockets, if the peer offers one and it gets through.

        Otherwise, and with 0 connections, gRPC carries it.
        """
        kind = self._credentials.current(), self._channels.expected_name(peer), connections, TRAINING.get()
        name = f"{method.value} to {peer}"
        if connections and (idle_pooled := self._pool.take(peer, method, kind)) is not None:
            return self._stream_on(idle_pooled, peer, method, name)
        self._check_listener(peer)
        channel = await self._channels.acquire(peer)
        salt = secrets.token_bytes(SALT_BYTES) if self._credentials.secure and connections else b""
        question = (*_question(connections, salt), *_training()) or None
        try:
            call = channel.stream_stream(method.value)(wait_for_ready=False, metadata=question)
        except RPC_FAILURES as error:
            self._channels.release(peer, channel)
            raise UnreachableError(f"cannot open stream {name}: {error}") from error
        plain = CallerStream(
            call,
            name,
            on_released=lambda: self._channels.release(peer, channel),
            on_unreachable=lambda: self._channels.retire(peer, channel),
        )
        self._streams.add(plain)
        if not connections:
            return plain
        try:
            async with asyncio.timeout(OFFER_S):
                answer = await call.initial_metadata()
        except TimeoutError:
            call.cancel()
            self._channels.call_unanswered(peer, channel)
            raise UnreachableError(f"cannot open stream {name}: no answer within {OFFER_S:g} s") from None
        except asyncio.CancelledError:
            call.cancel()  # releases the channel
            raise
        except RPC_FAILURES:
            return plain  # the first use of the stream reports what is wrong
        offer = metadata_value(answer, BULK_KEY)
        if offer is None:  # the peer has refused the call, or offers no bulk connection
            return plain
        tickets = offer.split()[:connections]
        try:
            connection = await self._connect(peer, tickets, metadata_value(answer, SEAL_KEY) or "", salt)
        except asyncio.CancelledError:
            call.cancel()
            raise
        if connection is None:
            call.cancel()
            return await self._open(peer, method, connections=1 if len(tickets) > 1 else 0)
        pooled = PooledConnection(call, connection, kind)
        self._pool.register(pooled)
        return self._stream_on(pooled, peer, method, name)

    async def _connect(self, peer: Address, tickets: list[str], answer: str, salt: bytes) -> BulkConnection | None:
        """Open the bulk connections that a peer has offered. Returns None if that fails, or the offer is malformed.

        answer: the peer's part of the secret. salt: this node's part; empty without TLS.
        """
        try:
            secret = read_secret(answer, salt) if salt else b""
            decoded = [bytes.fromhex(ticket) for ticket in tickets]
        except ValueError:
            return None
        return await self._dialer.connect(peer, decoded, secret=secret) if decoded else None

    def _stream_on(self, pooled: PooledConnection, peer: Address, method: StreamMethod, name: str) -> Stream:
        """Return the next stream on a pooled connection. Its end is measured, and makes the connection idle."""
        measured = self._meter.measure(peer, pooled.connection)

        def ended() -> None:
            measured()
            self._pool.keep(peer, method, pooled)

        return BulkCallerStream(pooled, name, ended)

    async def _explain_refusal(self, peer: Address, failure: UnreachableError) -> UnreachableError:
        """Return an error that names the problem with keys or certificates, or `failure` if that is not the cause."""
        if any(words in str(failure) for words in _NAMED_OTHERWISE):
            return HandshakeError(
                "the certificate of the other node does not contain the host name that --seeds gives for the other "
                "node: write a host name in --seeds that this certificate contains"
            )
        reason = await asyncio.to_thread(why_refused, peer, self._credentials.current())
        return HandshakeError(reason) if reason else failure

    def expect(self, peer: Address, name: str) -> None:
        self._channels.expect(peer, name)

    def _record_failure(self, peer: Address, channel: grpc.aio.Channel, failure: TransportError) -> None:
        """Record a failed call. Retires the channel if the peer seems unreachable through it."""
        if isinstance(failure, DeadlineError):
            self._channels.call_unanswered(peer, channel)
        elif isinstance(failure, UnreachableError):
            self._channels.retire(peer, channel)
        else:
            self._channels.call_answered(peer, channel)

    async def close(self, *, grace_s: float) -> None:
        """Stop serving, let handlers end for `grace_s` seconds, and close all connections."""
        self._pool.close()
        self._handlers.close_pooled()
        if self._server is not None:
            self._shared_port.stop_listening()
            await self._server.stop(grace_s)
            await self._handlers.end()
            await self._shared_port.close()
            await self._listener.close()
        for stream in list(self._streams):  # grpcio 1.64 leaves them open when their channel is closed
            stream.cancel()
        await self._channels.close()
        self._pool.break_off()


def _question(connections: int, salt: bytes) -> tuple[tuple[str, str], ...]:
    """Return the metadata with which a caller asks for so many bulk connections. salt: empty without TLS."""
    if not connections:
        return ()
    count = BULK_KEY, str(connections)
    return (count, (SEAL_KEY, salt.hex())) if salt else (count,)


def _training() -> tuple[tuple[str, str], ...]:
    """Return the metadata that names the training of the present call."""
    return ((TRAINING_KEY, label),) if (label := TRAINING.get()) else ()
