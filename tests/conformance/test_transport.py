"""What every transport does, whichever it is."""

from __future__ import annotations

import asyncio

import pytest

from adpsgd_node.errors import (
    BindError,
    DeadlineError,
    RemoteError,
    StreamBrokenError,
    TransportError,
    UnreachableError,
    WireError,
)
from adpsgd_node.ids import Address
from adpsgd_node.net.bulk import pooled_server
from adpsgd_node.net.transport import Method, Stream, StreamMethod, Transport
from support.transport_cluster import (
    PATIENCE_S,
    Cluster,
    answer,
    assert_echoes,
    call,
    drain,
    echo,
    serve_call,
    serve_stream,
    within,
)

pytestmark = pytest.mark.extended


async def talking(caller: Transport, peer: Address) -> Stream:
    """Open a stream, and wait until a message has come back on it."""
    stream = await caller.open(peer, StreamMethod.EXCHANGE)
    await assert_echoes(stream, b"1")
    return stream


async def test_calls_at_the_same_time_each_get_their_own_answer(cluster: Cluster) -> None:
    async def handler(request: bytes) -> bytes:
        await asyncio.sleep(0)  # lets the others run
        return request[::-1]

    peer, caller = await serve_call(cluster, handler), cluster.node()
    requests = [bytes(range(number)) for number in range(20)]
    answers = await asyncio.gather(*(call(caller, peer, request) for request in requests))
    assert answers == [request[::-1] for request in requests]


async def test_call_to_an_address_where_nobody_listens_is_unreachable(cluster: Cluster) -> None:
    nowhere = cluster.nowhere()
    with pytest.raises(UnreachableError, match=nowhere):
        await call(cluster.node(), nowhere)


async def test_handler_of_a_call_runs_to_its_end_when_the_caller_has_given_up(cluster: Cluster) -> None:
    called, release, ended = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def handler(request: bytes) -> bytes:
        called.set()
        await release.wait()
        ended.set()
        return b""

    peer, caller = await serve_call(cluster, handler), cluster.node()
    while not called.is_set():  # on a busy machine the time may be up before the call arrives
        with pytest.raises(DeadlineError, match=peer):
            await call(caller, peer, timeout_s=0.05)
    release.set()
    await within(ended.wait())


async def test_bug_in_a_handler_is_a_remote_error_and_the_server_goes_on(cluster: Cluster) -> None:
    async def handler(request: bytes) -> bytes:
        if request == b"?":
            raise WireError("no valid Packet")
        return bytes([1 // len(request)])

    peer, caller = await serve_call(cluster, handler), cluster.node()
    for request, told in ((b"", "INTERNAL.*ZeroDivisionError"), (b"?", "INVALID_ARGUMENT.*no valid Packet")):
        with pytest.raises(RemoteError, match=told):
            await call(caller, peer, request)
    assert await call(caller, peer, b"x") == b"\x01"


async def test_cancelled_call_stays_cancelled(cluster: Cluster) -> None:
    called = asyncio.Event()

    async def handler(request: bytes) -> bytes:
        called.set()
        await asyncio.Event().wait()
        return b""

    peer = await serve_call(cluster, handler)
    calling = asyncio.create_task(call(cluster.node(), peer))
    await within(called.wait())
    calling.cancel()
    with pytest.raises(asyncio.CancelledError):
        await within(calling)


async def test_address_in_use_is_named_with_the_option_to_change(cluster: Cluster) -> None:
    taken = await cluster.node().serve({}, {})
    with pytest.raises(BindError, match=rf"{taken}.*--listen"):
        await cluster.node(taken).serve({}, {})


async def test_closing_breaks_what_does_not_end_within_the_grace(cluster: Cluster) -> None:
    broken: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    async def handler(stream: Stream) -> None:
        try:
            await echo(stream)
        except StreamBrokenError:
            broken.set_result(True)

    server = cluster.node()
    peer = await server.serve({}, {StreamMethod.EXCHANGE: handler})
    stream = await talking(cluster.node(), peer)
    await within(server.close(grace_s=0.05))
    assert broken.done()
    with pytest.raises(StreamBrokenError):
        await within(stream.receive())


async def test_closing_lets_a_handler_end_within_the_grace(cluster: Cluster) -> None:
    server = cluster.node()
    peer = await server.serve({}, {StreamMethod.EXCHANGE: echo})
    stream = await talking(cluster.node(), peer)
    closing = asyncio.create_task(server.close(grace_s=PATIENCE_S))
    await asyncio.sleep(0)  # lets the others run
    await assert_echoes(stream, b"2", end=True)
    await within(closing)


async def test_closed_transport_reaches_nobody(cluster: Cluster) -> None:
    peer, caller = await serve_stream(cluster, echo), cluster.node()
    stream = await caller.open(peer, StreamMethod.EXCHANGE)
    await stream.send(b"1")
    await caller.close(grace_s=0.0)
    with pytest.raises(StreamBrokenError):
        await within(drain(stream))
    with pytest.raises(UnreachableError, match="shutting down"):
        await call(caller, peer)
    with pytest.raises(UnreachableError, match="shutting down"):
        await caller.open(peer, StreamMethod.EXCHANGE)


async def test_node_that_closed_is_unreachable_and_its_address_free_again(cluster: Cluster) -> None:
    server = cluster.node()
    peer = await server.serve({}, {StreamMethod.EXCHANGE: echo})
    caller = cluster.node()
    await server.close(grace_s=0.0)
    with pytest.raises(TransportError):
        await call(caller, peer)
    assert await cluster.node(peer).serve({Method.DELIVER: answer}, {}) == peer
    assert await call(cluster.node(), peer, b"again") == b"again"


async def test_stream_carries_messages_both_ways_in_order(cluster: Cluster) -> None:
    stream = await cluster.node().open(await serve_stream(cluster, echo), StreamMethod.EXCHANGE)
    messages = [bytes([number]) * (1 + 4096 * number) for number in range(40)] + [b""]  # a message, and no end

    async def send() -> None:
        for message in messages:
            await stream.send(message)
        await stream.end()

    sending = asyncio.create_task(send())
    received = [await stream.receive() for _ in messages]
    assert received == messages
    assert await within(stream.receive()) is None
    await sending


async def test_messages_sent_before_the_handler_returns_all_arrive(cluster: Cluster) -> None:
    async def handler(stream: Stream) -> None:
        for number in range(5):
            await stream.send(bytes([number]))

    peer, caller = await serve_stream(cluster, handler), cluster.node()
    for _ in range(20):
        stream = await caller.open(peer, StreamMethod.EXCHANGE)
        received = [await within(stream.receive()) for _ in range(6)]
        assert received == [b"\x00", b"\x01", b"\x02", b"\x03", b"\x04", None]


async def test_caller_that_ends_its_side_is_seen_as_a_clean_end(cluster: Cluster) -> None:
    seen: asyncio.Queue[bytes | None] = asyncio.Queue()

    async def handler(stream: Stream) -> None:
        seen.put_nowait(await stream.receive())
        seen.put_nowait(await stream.receive())
        await stream.send(b"done")

    stream = await cluster.node().open(await serve_stream(cluster, handler), StreamMethod.EXCHANGE)
    await stream.send(b"only")
    await stream.end()
    assert await within(seen.get()) == b"only"
    assert await within(seen.get()) is None
    assert await within(stream.receive()) == b"done"
    assert await within(stream.receive()) is None


async def test_end_after_the_handler_returned_is_no_error(cluster: Cluster) -> None:
    async def handler(stream: Stream) -> None:
        await stream.receive()

    peer, caller = await serve_stream(cluster, handler), cluster.node()
    for _ in range(20):
        stream = await caller.open(peer, StreamMethod.EXCHANGE)
        await stream.send(b"close")
        await stream.end()
        assert await within(stream.receive()) is None


async def test_stream_cancelled_by_the_caller_is_broken_at_both_ends(cluster: Cluster) -> None:
    seen: asyncio.Future[BaseException | bytes | None] = asyncio.get_running_loop().create_future()

    async def handler(stream: Stream) -> None:
        await stream.send((await stream.receive()) or b"")
        try:
            seen.set_result(await stream.receive())
        except StreamBrokenError as error:
            seen.set_result(error)
            raise

    peer = await serve_stream(cluster, handler)
    stream = await talking(cluster.node(), peer)
    stream.cancel()
    stream.cancel()
    with pytest.raises(StreamBrokenError):
        await within(stream.receive())
    with pytest.raises(StreamBrokenError):
        await within(stream.send(b"2"))
    assert isinstance(await within(seen), StreamBrokenError)


@pytest.mark.parametrize("cancelled", ["stream", "task"])
async def test_stream_cancelled_while_a_task_waits_on_it_breaks_for_that_task(cluster: Cluster, cancelled: str) -> None:
    stream = await talking(cluster.node(), await serve_stream(cluster, echo))
    waiting = asyncio.create_task(stream.receive())
    await asyncio.sleep(0)  # lets the others run
    (stream if cancelled == "stream" else waiting).cancel()
    with pytest.raises(StreamBrokenError if cancelled == "stream" else asyncio.CancelledError):
        await within(waiting)
    with pytest.raises(StreamBrokenError):
        await within(stream.receive())


async def test_stream_cancelled_by_the_handler_is_broken_at_both_ends(cluster: Cluster) -> None:
    seen: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    async def handler(stream: Stream) -> None:
        await stream.receive()
        stream.cancel()
        try:
            await stream.receive()
        except StreamBrokenError:
            seen.set_result(True)

    stream = await cluster.node().open(await serve_stream(cluster, handler), StreamMethod.EXCHANGE)
    await stream.send(b"1")
    with pytest.raises(StreamBrokenError):
        await within(stream.receive())
    assert await within(seen)


@pytest.mark.parametrize("error", [WireError("garbage"), ValueError("a bug")], ids=["wire-error", "bug"])
async def test_handler_that_raises_breaks_the_stream_and_the_server_goes_on(cluster: Cluster, error: Exception) -> None:
    async def handler(stream: Stream) -> None:
        if await stream.receive() == b"bad":
            raise error
        await stream.send(b"good")

    peer, caller = await serve_stream(cluster, handler), cluster.node()
    stream = await caller.open(peer, StreamMethod.EXCHANGE)
    await stream.send(b"bad")
    with pytest.raises(StreamBrokenError, match="garbage" if isinstance(error, WireError) else "ValueError"):
        await within(stream.receive())
    stream = await caller.open(peer, StreamMethod.EXCHANGE)
    await stream.send(b"fine")
    assert await within(stream.receive()) == b"good"


async def test_sender_waits_while_the_receiver_takes_nothing(cluster: Cluster) -> None:
    opened: asyncio.Future[Stream] = asyncio.get_running_loop().create_future()
    release = asyncio.Event()

    async def handler(stream: Stream) -> None:
        opened.set_result(stream)
        await release.wait()
        while await stream.receive() is not None:
            pass

    peer = await cluster.node().serve({Method.DELIVER: answer}, {StreamMethod.EXCHANGE: handler})
    caller = cluster.node()
    stream = await caller.open(peer, StreamMethod.EXCHANGE)
    # gRPC doubles its window while data arrives quickly, at times to more than 64 MiB.
    total, sent = 512, 0

    async def send() -> None:
        nonlocal sent
        while sent < total:
            await stream.send(bytes(1024 * 1024))
            sent += 1
        await stream.end()

    sending = asyncio.create_task(send())
    await within(opened)
    calls_without_a_send = 0
    while calls_without_a_send < 50 and sent < total:
        before = sent
        await call(caller, peer)
        calls_without_a_send = calls_without_a_send + 1 if sent == before else 0
    assert sent < total
    total = sent + 8
    release.set()
    await within(sending)
    assert await within(stream.receive()) is None


async def test_stream_to_an_address_where_nobody_listens_breaks_at_once_or_at_first_use(cluster: Cluster) -> None:
    async def use() -> None:
        stream = await cluster.node().open(cluster.nowhere(), StreamMethod.EXCHANGE)
        await stream.send(b"1")
        await stream.receive()

    with pytest.raises((UnreachableError, StreamBrokenError)):
        await within(use())


async def test_method_that_is_not_served_is_a_remote_error(cluster: Cluster) -> None:
    peer = await serve_stream(cluster, echo)
    with pytest.raises(RemoteError, match="UNIMPLEMENTED"):
        await call(cluster.node(), peer)
    stream = await cluster.node().open(peer, StreamMethod.FETCH)
    with pytest.raises(StreamBrokenError, match="UNIMPLEMENTED"):
        await within(stream.receive())


@pytest.mark.parametrize("caller_ends_first", [True, False])
async def test_streams_in_a_row_outlive_what_carries_them(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caller_ends_first: bool
) -> None:
    """A side that wants a new connection after a while breaks no stream by that, however closely they follow."""
    monkeypatch.setattr(pooled_server, "AGE_S", 0.02)

    async def handler(stream: Stream) -> None:
        await stream.send((await stream.receive()) or b"")
        if caller_ends_first:
            assert await stream.receive() is None

    peer, caller = await serve_stream(cluster, handler), cluster.node()
    for number in range(100):
        stream = await caller.open(peer, StreamMethod.EXCHANGE)
        await assert_echoes(stream, b"%d" % number)
        if caller_ends_first:
            await stream.end()
        assert await within(stream.receive()) is None
        await stream.end()
