"""Tests of what an exchange sends: in order, at once where it can be, and no faster than allowed."""

from __future__ import annotations

import asyncio

from adpsgd_node.daemon.exchange.conversation import Sender
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net.transport import Message
from support.scripted_stream import ScriptedStream
from support.virtual_clock import run_virtual


class Quick(ScriptedStream):
    """Takes some messages at once."""

    def __init__(self, at_once: int) -> None:
        super().__init__()
        self._at_once = at_once
        self.ended = False

    def send_now(self, message: Message, *, last: bool = False) -> bool:
        if len(self.sent) >= self._at_once:
            return False
        self.sent.append(bytes(message))
        self.ended = last
        return True

    async def end(self) -> None:
        self.ended = True


def sender(stream: ScriptedStream, *, max_waiting: int = 3, pause_s: float = 0.0) -> Sender:
    throttle = Throttle()
    throttle.pause_s = lambda count: pause_s  # type: ignore[method-assign]
    return Sender(stream, "test", max_waiting=max_waiting, throttle=throttle)


async def later() -> bytes:
    await asyncio.sleep(0)  # lets others run
    return b"later"


async def test_order_is_kept_whoever_sends() -> None:
    for at_once in range(5):
        stream = Quick(at_once)
        sending = sender(stream, max_waiting=4)
        assert sending.put(b"1")
        assert sending.put(later)
        assert sending.put(b"3")
        assert sending.put(b"4", last=True)
        assert await sending.finish()
        assert stream.sent == [b"1", b"later", b"3", b"4"]
        assert stream.ended
        assert sending.bytes_sent == 8
        await sending.close()


async def test_no_more_wait_than_allowed() -> None:
    stream = ScriptedStream(sendable=0)
    sending = sender(stream, max_waiting=2)
    assert [sending.put(b"x") for _ in range(4)] == [True, True, False, False]
    assert not await sending.finish()
    await sending.close()
    assert stream.sent == []


async def test_error_without_a_text_is_one_too() -> None:
    async def fail() -> bytes:
        raise AssertionError

    sending = sender(ScriptedStream())
    sending.put(fail)
    await sending.finish()
    assert sending.failure == "AssertionError"
    await sending.close()


async def test_broken_stream_is_told_and_wakes_the_receiver() -> None:
    class Broken(ScriptedStream):
        async def send(self, message: bytes) -> None:
            raise StreamBrokenError("reset")

    stream = Broken()
    sending = sender(stream)
    sending.put(b"x")
    assert await sending.finish()
    assert sending.failure == "reset"
    assert stream.cancelled
    await sending.close()


def test_pauses_are_kept_whoever_sends() -> None:
    async def scenario(at_once: int) -> float:
        loop, stream = asyncio.get_running_loop(), Quick(at_once)
        began, sending = loop.time(), sender(stream, max_waiting=10, pause_s=2.0)
        for _ in range(5):
            sending.put(b"x")
        while len(stream.sent) < 5:
            await asyncio.sleep(0.01)  # the clock is a virtual one
        await sending.close()
        assert round(sending.paused_s) == round(loop.time() - began)
        return round(loop.time() - began)

    assert run_virtual(scenario(0)) == run_virtual(scenario(5)) == 8
