"""Links that are slower than they are, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.ids import Address
from adpsgd_node.net.emulation import MEASURED_SENDS, Bandwidth, SlowTransport, slowed
from adpsgd_node.net.transport import Method, Stream, StreamMethod, Transport
from support.memory_net.network import MemoryNetwork
from support.transport_cluster import answer
from support.virtual_clock import run_virtual

A, B = Address("a:1"), Address("b:1")
RATE = 1000.0
"""Bytes a second of a link that is not slowed down."""
MESSAGE = bytes(500)
"""Takes half a second on such a link."""


def now() -> float:
    return asyncio.get_running_loop().time()


class Pair:
    """Node b, which notes when messages come, and node a that sends them."""

    def __init__(self, factor_a: float = 1.0, factor_b: float = 1.0) -> None:
        network = MemoryNetwork(seed=1)
        self.a = slowed(network.transport(A), factor=factor_a, bytes_per_s=RATE)
        self.b = slowed(network.transport(B), factor=factor_b, bytes_per_s=RATE)
        self.came: list[float] = []
        self.broken: list[float] = []

    async def serve(self) -> None:
        async def note(stream: Stream) -> None:
            try:
                while await stream.receive() is not None:
                    self.came.append(now())
            except StreamBrokenError:
                self.broken.append(now())
                raise

        await self.b.serve({Method.DELIVER: answer}, {StreamMethod.EXCHANGE: note})

    async def open(self) -> Stream:
        return await self.a.open(B, StreamMethod.EXCHANGE)


async def send_all(stream: Stream, count: int) -> None:
    for _ in range(count):
        await stream.send(MESSAGE)
    await stream.end()
    assert await stream.receive() is None


@pytest.mark.parametrize(
    ("factor_a", "factor_b", "first", "gap"),
    [(1.0, 1.0, 0.5, 0.5), (10.0, 1.0, 5.0, 5.0), (1.0, 10.0, 5.0, 5.0), (4.0, 2.0, 2.5, 2.0)],
    ids=["none is slow", "the sender is", "the receiver is", "both are"],
)
def test_messages_come_at_the_rate_of_the_slower_end(
    factor_a: float, factor_b: float, first: float, gap: float
) -> None:
    async def main() -> None:
        pair = Pair(factor_a, factor_b)
        await pair.serve()
        stream = await pair.open()
        await asyncio.sleep(100.0)  # a link that was idle has saved nothing up
        await send_all(stream, 3)
        assert [came - 100 for came in pair.came] == pytest.approx([first, first + gap, first + 2 * gap])

    run_virtual(main())


def test_streams_of_a_node_share_its_bandwidth() -> None:
    async def main() -> None:
        pair = Pair(factor_a=2.0)
        await pair.serve()
        streams = [await pair.open() for _ in range(3)]
        await asyncio.gather(*(send_all(stream, 2) for stream in streams))
        assert pair.came == pytest.approx([1.0, 2.0, 3.0, 4.0, 5.0, 6.0])

    run_virtual(main())


def test_the_two_directions_do_not_share_it() -> None:
    async def main() -> None:
        pair = Pair(factor_b=2.0)
        back: list[float] = []

        async def note(stream: Stream) -> None:
            while await stream.receive() is not None:
                back.append(now())

        await pair.serve()
        await pair.a.serve({}, {StreamMethod.EXCHANGE: note})
        there, here = await pair.open(), await pair.b.open(A, StreamMethod.EXCHANGE)
        await asyncio.gather(send_all(there, 3), send_all(here, 3))
        assert pair.came == pytest.approx([1.0, 2.0, 3.0])
        assert back == pytest.approx([1.0, 2.0, 3.0])

    run_virtual(main())


def test_unary_calls_pass_a_link_that_is_full() -> None:
    async def main() -> None:
        pair = Pair(factor_a=1000.0)
        await pair.serve()
        sending = asyncio.create_task(send_all(await pair.open(), 1))
        await asyncio.sleep(0.001)  # in virtual time: what can run by then has, so the link is full
        assert await pair.a.call(B, Method.DELIVER, MESSAGE, timeout_s=0.001) == MESSAGE
        assert now() < 0.01
        await sending

    run_virtual(main())


@pytest.mark.parametrize(("use", "cancelled"), [("send", "stream"), ("receive", "stream"), ("receive", "task")])
def test_a_stream_cancelled_while_a_message_is_under_way_breaks_at_once(use: str, cancelled: str) -> None:
    async def send_one(stream: Stream) -> None:
        await stream.send(MESSAGE)
        await stream.receive()

    async def main() -> None:
        network = MemoryNetwork(seed=1)
        slow = slowed(network.transport(A), factor=1000.0, bytes_per_s=RATE)
        await network.transport(B).serve({}, {StreamMethod.EXCHANGE: send_one})
        stream = await slow.open(B, StreamMethod.EXCHANGE)
        waiting = asyncio.ensure_future(stream.send(MESSAGE) if use == "send" else stream.receive())
        await asyncio.sleep(1.0)  # it is under way by then
        assert not waiting.done()
        (stream if cancelled == "stream" else waiting).cancel()
        with pytest.raises(StreamBrokenError if cancelled == "stream" else asyncio.CancelledError):
            await waiting
        assert now() == pytest.approx(1.0)
        with pytest.raises(StreamBrokenError):
            await stream.receive()

    run_virtual(main())


def test_closing_does_not_wait_for_messages_under_way() -> None:
    async def main() -> None:
        pair = Pair(factor_b=1000.0)
        await pair.serve()
        stream = await pair.open()
        await stream.send(MESSAGE)
        await asyncio.sleep(1.0)  # it is under way by then
        await pair.b.close(grace_s=2.0)
        assert pair.broken == pytest.approx([now()])
        assert now() < 4.0

    run_virtual(main())


def test_without_a_rate_what_sending_is_measured_to_take_is_stretched() -> None:
    bandwidth = Bandwidth(10.0, 0.0)
    assert bandwidth.send_at(10_000, now=1.0) == 1.0  # nothing is known yet
    bandwidth.record_send(10_000, 0.2)
    # 20 us a byte: sending takes 0.2 s by itself and ten times that in all; so does receiving
    assert bandwidth.send_at(10_000, now=5.0) == pytest.approx(5.0 + 1.8)
    assert bandwidth.arrives_at(5_000, now=5.0) == pytest.approx(5.0 + 0.9)


@pytest.mark.parametrize(
    "sends_s", [(0.1, 60.0, 0.1, 0.1), (60.0,) * MEASURED_SENDS + (0.1,) * MEASURED_SENDS], ids=["waited", "old"]
)
def test_small_messages_old_ones_and_those_that_waited_for_the_peer_are_no_measure(sends_s: tuple[float, ...]) -> None:
    bandwidth = Bandwidth(10.0, 0.0)
    bandwidth.record_send(10, 1.0)
    assert bandwidth.send_at(10_000, now=0.0) == 0.0
    for seconds in sends_s:
        bandwidth.record_send(10_000, seconds)
    assert bandwidth.send_at(10_000, now=0.0) == pytest.approx(0.9)


@pytest.mark.parametrize(("factor", "bytes_per_s"), [(2.0, 0.0), (1.0, RATE)])
def test_only_a_link_with_a_handicap_is_wrapped(factor: float, bytes_per_s: float) -> None:
    plain: Transport = MemoryNetwork(seed=1).transport(A)
    assert slowed(plain) is plain
    assert isinstance(slowed(plain, factor=factor, bytes_per_s=bytes_per_s), SlowTransport)
