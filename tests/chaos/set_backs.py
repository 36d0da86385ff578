"""Inject the faults that could set a run back: long sleep, a stop of all nodes, and a bad learning rate.

The loss of a model in training varies by more than a tenth from step to step. So around each return the nodes go on
with rate 0: then only what a returning node brings can change their loss.
"""

from __future__ import annotations

import asyncio
import random
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from adpsgd_node.core.assignment.order import EpochPermutations
from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.trainer.random_numbers.seeds import seed_of
from chaos.cluster import RUN, Cluster, until
from chaos.conductor import TRAINS_AGAIN_LIMIT_S, Conductor
from chaos.launch import WOKE_FILE
from chaos.life import Life
from chaos.plan import DIGITS, HELD_OUT_FILE, ROWS_FILE

__all__ = ["SetBacks"]

MAX_RISE = 1.1
"""Factor by which a return may raise the others' loss."""
MAX_MISSED = 0.005
"""Part of the run's samples that may stay untrained."""
WATCHED_STEPS = 8
BAD_RATE = 100


class SetBacks:
    """One run's three faults. The seed chooses the nodes, the times, and whether all are stopped while one sleeps."""

    def __init__(self, cluster: Cluster, conductor: Conductor, say: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._conductor = conductor
        self._say = say
        self._rng = random.Random(f"{cluster.plan.seed} set-backs")
        self._rises: dict[str, float] = {}

    async def play(self) -> None:
        sleeper = self._rng.choice(self._cluster.current)
        self._say(f"begin sleep {sleeper}")
        self._freeze(sleeper, signal.SIGSTOP)
        faults = [("sleep", lambda: self._wake(sleeper)), ("stop_all", self._stop_all)]
        for name, returning in self._rng.sample(faults, 2):
            await asyncio.sleep(self._rng.uniform(8, 16))  # the others train
            await self._watched(name, [life.host for life in self._cluster.current if not life.stopped], returning)
        await self._train_badly(self._rng.randrange(self._cluster.plan.nodes))

    def judge(self) -> dict[str, Any]:
        """Return the results once every node has ended. Reasons for a failure are recorded in the cluster."""
        paths = [life.folder / ROWS_FILE for life in self._cluster.all_lives]
        batches = [line for path in paths if path.exists() for line in path.read_text().splitlines()]
        missed = _missed([[int(row) for row in line.split()] for line in batches], self._cluster.plan.samples)
        if missed > MAX_MISSED:
            self._cluster.failed(f"{missed:.1%} of the samples were not trained")
        for name, rise in self._rises.items():
            if not rise <= MAX_RISE:
                self._cluster.failed(f"the return after {name} raised the others' loss {rise:.2f}-fold")
        return {"loss_rise": self._rises, "samples_missed": missed}

    def _freeze(self, life: Life, number: signal.Signals) -> None:
        life.stopped = number is signal.SIGSTOP
        life.signal(number)
        life.signal_trainer(number)

    async def _wake(self, life: Life) -> None:
        (life.folder / WOKE_FILE).write_text(str(time.monotonic()))
        self._freeze(life, signal.SIGCONT)
        life.slept = True
        await self._exchanges(life)

    async def _exchanges(self, life: Life) -> None:
        """Wait until a node has averaged a few times, so that the others have what it brings."""
        before = await self._cluster.training(life, TRAINS_AGAIN_LIMIT_S)
        await self._cluster.wait_for(
            life,
            lambda now: now.exchanges_initiated > before.exchanges_initiated + 2,
            TRAINS_AGAIN_LIMIT_S,
            "no exchange",
        )

    async def _stop_all(self) -> None:
        """End all nodes that are awake at once, as a cluster's time limit does, and start them again."""
        awake = [life for life in self._cluster.current if not life.stopped]
        await asyncio.gather(*(self._conductor.end_in_order(life, "stop_all") for life in awake))
        again = [self._cluster.start(life.host, options=["--cold-start-timeout=10"]) for life in awake]
        await asyncio.gather(*map(self._exchanges, again))

    async def _train_badly(self, host: int) -> None:
        """Start a node again with a bad rate, until all others have named it; then start it with the right one."""
        others = [life for life in self._cluster.current if life.host != host]
        await self._conductor.end_in_order(self._cluster.current[host], "bad_rate")
        bad = self._cluster.start(host, words=[f"--times={BAD_RATE}"])
        await self._cluster.training(bad, TRAINS_AGAIN_LIMIT_S)
        self._say(f"begin bad_rate {bad}")
        for life in others:
            await self._cluster.wait_for(
                life, lambda now: any(bad.name in str(one) for one in now.findings), TRAINS_AGAIN_LIMIT_S, "no warning"
            )
        await self._conductor.end_in_order(bad, "bad_rate")
        hosts = [life.host for life in others]
        await self._watched("bad_rate", hosts, lambda: self._exchanges(self._cluster.start(host)))

    async def _watched(self, name: str, hosts: Sequence[int], returning: Callable[[], Awaitable[None]]) -> None:
        """Note by what factor the highest held-out loss of these nodes rises while `returning` ends a fault."""
        self._cluster.hold.touch()
        await self._steps(hosts)
        known = {life: len(_losses(life)) for life in self._cluster.all_lives}
        before = max(_losses(self._cluster.current[host])[-1] for host in hosts)
        await returning()
        await self._steps(hosts)
        lives = [life for host in hosts for life in self._cluster.lives[host]]
        after = max(loss for life in lives for loss in _losses(life)[known.get(life, 0) :])
        self._cluster.hold.unlink()
        self._rises[name] = round(after / before, 3)
        self._conductor.counts[name] += 1
        self._say(f"end   {name}: the others' loss was {before:.4f}, and then {after:.4f} at most")

    async def _steps(self, hosts: Sequence[int]) -> None:
        """Wait until these nodes have written `WATCHED_STEPS` further losses."""
        wanted = {life: len(_losses(life)) + WATCHED_STEPS for life in self._cluster.current if life.host in hosts}

        def late() -> str:
            return ", ".join(str(life) for life, count in wanted.items() if len(_losses(life)) < count)

        await until(lambda: not late(), TRAINS_AGAIN_LIMIT_S, lambda: f"{late()} made no steps")


def _missed(batches: Sequence[Sequence[int]], samples: int) -> float:
    """Return the part of the run's positions that no batch had: three rows in their order tell where they are from.

    Counts of rows would not do, as an epoch that is trained twice makes up for one that is left out.
    """
    order = EpochPermutations(DIGITS, seed_of(RUN)).samples(Ranges(((0, samples),))).tolist()
    seen = {tuple(batch[at : at + 3]) for batch in batches for at in range(len(batch))}
    covered = {at + after for at in range(samples - 2) if tuple(order[at : at + 3]) in seen for after in range(3)}
    return 1 - len(covered) / samples


def _losses(life: Life) -> list[float]:
    path = life.folder / HELD_OUT_FILE
    return [float(line) for line in path.read_text().split()] if path.exists() else []
