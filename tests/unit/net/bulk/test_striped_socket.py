"""One stream over several connections: whole messages in order, whatever each connection does."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
from collections.abc import AsyncIterator

import pytest

from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.bulk.striped_socket import (
    MAX_AHEAD,
    NUMBER_BYTES,
    SEGMENT_BYTES,
    SegmentOrder,
    StripedSocket,
    join_connections,
)
from support.transport_cluster import within

LIMIT = 1 << 24


class SlowSocket(MessageSocket):
    """Reads at most fifty messages a second."""

    received = 0

    async def receive(self, most_bytes: int) -> bytes | None:
        await asyncio.sleep(0.02)  # a slow connection
        self.received += 1
        return await super().receive(most_bytes)


@contextlib.asynccontextmanager
async def pairs(count: int, kind: type[MessageSocket] = MessageSocket) -> AsyncIterator[list[list[MessageSocket]]]:
    """Give both ends of several connections; the last one ends in a socket of this kind."""
    ends: list[list[MessageSocket]] = [[], []]
    with socket.create_server(("127.0.0.1", 0)) as server:
        for number in range(count):
            ends[0].append(MessageSocket(socket.create_connection(server.getsockname()), "caller"))
            ends[1].append((kind if number == count - 1 else MessageSocket)(server.accept()[0], "answerer"))
    yield ends
    for each in (*ends[0], *ends[1]):
        each.cancel()


def segment(number: int, data: bytes = b"x") -> bytes:
    return number.to_bytes(NUMBER_BYTES, "little") + data


def message(data: bytes) -> bytes:
    return len(data).to_bytes(4, "little") + data


async def test_messages_of_any_size_travel_both_ways_for_several_streams() -> None:
    chance = random.Random(1)
    edges = [SEGMENT_BYTES + more for more in (-5, -4, -3, 0, 1)]
    async with pairs(5) as (left, right):
        one, other = StripedSocket(left), StripedSocket(right)
        for _ in range(3):
            messages = [chance.randbytes(size) for size in (0, 1, *edges, 3_000_000, 0, 5)]

            async def send(end: StripedSocket, messages: list[bytes] = messages) -> None:
                for each in messages:
                    await end.send(each)
                await end.end()

            sending = asyncio.gather(send(one), send(other))
            for end in (one, other):
                assert [await within(end.receive(LIMIT)) for _ in messages] == messages
                assert await within(end.receive(LIMIT)) is None
            await sending
            assert one.stream_ended
            assert other.stream_ended
            assert not one.unusable
            one.begin()
            next_stream = asyncio.create_task(other.next_stream())
            await one.send(b"next")
            assert await within(next_stream)
            assert await within(other.receive(4)) == b"next"
            await one.end()
            await other.end()
            assert await within(one.receive(4)) is None
            assert await within(other.receive(4)) is None
            one.begin()
            other.begin()


async def test_slow_connection_gets_less_and_holds_up_nothing() -> None:
    async with pairs(4, SlowSocket) as (left, right):
        one, other, slow = StripedSocket(left), StripedSocket(right), right[-1]
        data = random.Random(2).randbytes(1 << 20)

        async def send() -> None:
            for _ in range(64):
                await one.send(data)
            await one.end()

        sending = asyncio.create_task(send())
        for _ in range(64):
            assert await within(other.receive(LIMIT)) == data
        assert await within(other.receive(LIMIT)) is None
        await sending
        assert isinstance(slow, SlowSocket)
        equal_share = 64 * len(data) / SEGMENT_BYTES / 4
        assert slow.received < equal_share / 2


@pytest.mark.parametrize("end", [0, 1])
async def test_connection_that_breaks_breaks_the_stream_for_all_who_wait(end: int) -> None:
    async with pairs(3) as ends:
        one, other = StripedSocket(ends[0]), StripedSocket(ends[1])

        async def send() -> None:
            while True:
                await one.send(bytes(1 << 20))

        sending = asyncio.create_task(send())
        await within(other.receive(LIMIT))
        answer = asyncio.create_task(one.receive(LIMIT))
        await asyncio.sleep(0)  # lets it wait
        ends[end][1].cancel()
        for waiting in (sending, answer, asyncio.create_task(other.read_rest(LIMIT))):
            with pytest.raises(StreamBrokenError, match="the connection was interrupted"):
                await within(waiting)
        assert all(each.broken for each in (*ends[0], *ends[1]))


async def test_cancelled_receiver_breaks_the_stream_though_segments_wait() -> None:
    async with pairs(2) as (left, right):
        other = StripedSocket(right)
        await left[0].send(segment(1, b"late"))
        waiting = asyncio.create_task(other.receive(LIMIT))
        while not other._order._waiting:
            await asyncio.sleep(0.001)  # between two looks
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        assert other.broken
        with pytest.raises(StreamBrokenError):
            await within(other.receive(LIMIT))
        with pytest.raises(StreamBrokenError):
            await within(other.send(b"x"))


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        ([segment(0, message(b"a")), segment(0, message(b"b"))], "segment 0 twice, or after a later one"),
        ([segment(0, bytes(SEGMENT_BYTES + 1))], f"accepts at most {NUMBER_BYTES + SEGMENT_BYTES}"),
        ([segment(0, (101).to_bytes(4, "little"))], "a message of 101 bytes, but this node accepts at most 100"),
        ([segment(0, message(b"long")[:-1])], "ended the stream within a message"),
        ([segment(1, message(b"a"))], "did not send segment 0"),
        ([b"short"], "has no data"),
        ([segment(0, b"")], "has no data"),
    ],
)
async def test_peer_that_breaks_the_rules_breaks_the_stream(sent: list[bytes], error: str) -> None:
    async with pairs(2) as (left, right):
        for each in sent:
            await left[1].send(each)
        for connection in left:
            await connection.end()
        other = StripedSocket(right)
        with pytest.raises(StreamBrokenError, match=error):
            await within(other.read_rest(100))
        assert other.broken


async def test_connection_that_does_not_come_closes_the_others() -> None:
    async with pairs(2) as (left, _):
        loop = asyncio.get_running_loop()
        came, missing = loop.create_future(), loop.create_future()
        came.set_result(left[0])
        with pytest.raises(TimeoutError):
            await join_connections([came, missing], 0.01)
        await asyncio.sleep(0)  # lets the callbacks run
        assert left[0].broken
        assert missing.cancelled()


@pytest.mark.parametrize("seed", range(10))
def test_any_distribution_arrives_in_order_within_the_bound(seed: int) -> None:
    chance = random.Random(seed)
    total, connections = 2000, chance.randint(1, 16)
    weights = [chance.random() ** 4 for _ in range(connections)]  # some connections are much slower
    queues: list[list[int]] = [[] for _ in range(connections)]
    for number in range(total):
        chance.choices(queues, weights)[0].append(number)
    order, open_, taken, most_waiting = SegmentOrder(connections), set(range(connections)), 0, 0
    while not order.ended():
        index = chance.choice([each for each in open_ if order.may_read(each)])  # fails on a deadlock
        if queues[index]:
            order.put(index, memoryview(segment(queues[index].pop(0))))
        else:
            order.end(index)
            open_.remove(index)
        most_waiting = max(most_waiting, len(order._waiting))
        while order.take() is not None:
            taken += 1
    assert taken == total
    assert most_waiting <= MAX_AHEAD + connections


def test_connection_far_ahead_pauses_until_the_others_have_caught_up() -> None:
    order = SegmentOrder(2)
    for number in range(1, MAX_AHEAD + 1):
        assert order.may_read(0)
        order.put(0, memoryview(segment(number)))
    assert not order.may_read(0)
    order.put(1, memoryview(segment(0)))
    order.take()
    assert order.may_read(0)


@pytest.mark.parametrize(
    ("connection", "number"), [(0, 5), (0, 3), (1, 5), (1, 0)], ids=["same", "lower", "other connection", "taken"]
)
def test_number_that_was_used_or_falls_is_refused(connection: int, number: int) -> None:
    order = SegmentOrder(2)
    order.put(0, memoryview(segment(0)))
    order.take()
    order.put(0, memoryview(segment(5)))
    with pytest.raises(StreamBrokenError, match=f"segment {number} twice, or after a later one"):
        order.put(connection, memoryview(segment(number)))


def test_missing_segment_is_noticed_when_no_connection_can_bring_it() -> None:
    order = SegmentOrder(2)
    order.put(0, memoryview(segment(1)))
    order.end(0)
    assert not order.ended()
    order.put(1, memoryview(segment(MAX_AHEAD)))
    with pytest.raises(StreamBrokenError, match="did not send segment 0"):
        order.ended()
