"""Which exchanges of peers a round of D-PSGD admits, and which it waits for."""

from __future__ import annotations

import asyncio
import random

import pytest

from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.daemon.algorithms.baselines.d_psgd import RoundContext, Rounds
from adpsgd_node.daemon.exchange.exchange_context import DeclinedError, Neighborhood
from adpsgd_node.ids import NodeId

A, B = NodeId("a", 1), NodeId("b", 1)


class Bench:
    """Rounds with a record of what they asked for."""

    def __init__(self, *opened_here: str) -> None:
        self.opened: list[str] = []
        self.admitted: list[str] = []
        self.mixed: list[int] = []
        self.frozen = False
        self.rounds = Rounds(
            random.Random(1),
            RoundContext(open=self.opened.append, freeze=self._freeze, resume_trainer=self.mixed.append),
        )
        around = Neighborhood(
            weights={"a": 0.25, "b": 1 / 3}, opened_here=frozenset(opened_here), never_called=frozenset()
        )
        self.rounds.neighbors_changed(lambda: around)
        self.rounds.resume()

    def _freeze(self, frozen: bool) -> None:
        self.frozen = frozen

    async def ask(self, peer: NodeId) -> tuple[asyncio.Task[None], asyncio.Event]:
        over = asyncio.Event()

        async def exchange() -> None:
            async with self.rounds.admission(peer, 1):
                self.admitted.append(peer.name)
                await over.wait()

        task = asyncio.create_task(exchange())
        await settle()
        return task, over


async def settle() -> None:
    for _ in range(5):
        await asyncio.sleep(0)  # let tasks that can run do so


async def test_an_exchange_goes_on_in_the_round_that_its_node_enters_and_the_round_waits_for_its_end() -> None:
    bench = Bench("b")
    task, over = await bench.ask(A)
    assert bench.admitted == []
    bench.rounds.stepped(1)
    await settle()
    assert (bench.admitted, bench.opened) == (["a"], ["b"])
    bench.rounds.exchange_ended("b", Outcome.COMPLETE, 1)
    assert bench.mixed == []
    over.set()
    await task
    assert bench.mixed == [1]
    bench.rounds.close()


@pytest.mark.parametrize("declined", [False, True], ids=["gives up waiting", "is declined after its wait"])
async def test_an_exchange_that_does_not_take_place_is_waited_for_again(declined: bool) -> None:
    bench = Bench("b")
    if not declined:
        task, _ = await bench.ask(A)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    bench.rounds.stepped(1)
    bench.rounds.exchange_ended("b", Outcome.COMPLETE, 1)
    if declined:
        with pytest.raises(DeclinedError):
            async with bench.rounds.admission(A, 1):
                raise DeclinedError
    assert bench.mixed == [], "it has not met a"
    again, over = await bench.ask(A)
    over.set()
    await again
    assert (bench.admitted, bench.mixed) == (["a"], [1])
    bench.rounds.close()


async def test_one_that_is_broken_off_while_it_runs_has_been_met() -> None:
    bench = Bench("b")
    bench.rounds.stepped(1)
    bench.rounds.exchange_ended("b", Outcome.COMPLETE, 1)
    task, _ = await bench.ask(A)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert bench.mixed == [1]
    bench.rounds.close()


async def test_only_between_resume_and_pause_what_is_published_is_averaged_alone() -> None:
    bench = Bench()
    assert bench.frozen
    bench.rounds.pause()
    assert not bench.frozen


async def test_nobody_waits_for_rounds_that_are_closed() -> None:
    bench = Bench("b")
    waiting, over = await bench.ask(A)
    bench.rounds.close()
    late, late_over = await bench.ask(B)
    assert sorted(bench.admitted) == ["a", "b"]
    over.set()
    late_over.set()
    await asyncio.gather(waiting, late)


async def test_a_share_is_twice_the_weight_as_a_float32_and_a_stranger_s_is_the_whole() -> None:
    bench = Bench()
    assert bench.rounds.share(A) == 0.5
    assert bench.rounds.share(B) != 2 / 3
    assert abs(bench.rounds.share(B) - 2 / 3) < 1e-7
    assert bench.rounds.share(NodeId("stranger", 1)) == 1.0
