"""Train replicas in one process over slow links, with and without outer momentum, beside one machine.

Gain, outer steps and 4-bit codes are the daemon's own code, on real model buffers. The links are simulated: each
replica starts one exchange after the other, chunk by chunk, and shares its link with those that it answers. So chunks
are exchanged at different times, and the initiator gets each answer at least a step after it has sent the chunk. The
speed-up counts steps, and the loss is that of the mean of all models. `FastLinks` serves `rates.interval`.
"""

from __future__ import annotations

import functools
import itertools
import math
import random
import sys
from collections import Counter, deque
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from adpsgd_node.codecs import ChunkCode, codec_named
from adpsgd_node.codecs.modulo import Modulo
from adpsgd_node.core.exchange.encoding import EIGHTH, QUARTER, GridChooser
from adpsgd_node.core.exchange.interval import Countdown, Situation, best_interval
from adpsgd_node.core.gain import Estimates, Gain
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.exchange.chunk_averager import Averaged, ChunkAverager
from adpsgd_node.daemon.gain.own_change import cosine
from adpsgd_node.kernels.kernels import Buffer
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from rates.gain import BATCH, BEST_RATES, schedule, update_of
from rates.model import CONTEXT, Model, texts, windows_at

CHUNKS = 28
FAST_CHUNKS = 2
MAX_INBOUND = 2


@dataclass(frozen=True, kw_only=True)
class Case:
    """One training."""

    optimizer: str = "AdamW"
    fine_tuning: bool = False
    width: int = 32
    batches: int = 4096
    """Of one machine."""
    speeds: tuple[float, ...] = (1, 1, 1, 1)
    exchange_steps: float = 50
    """Steps in which a link carries two exchanges in int4: one that the replica starts, and one that it answers."""
    cost: float | None = None
    """On a fast link: the steps that an exchange costs, from which the interval is chosen. None: the link is slow."""
    interval: float | None = None
    """On a fast link: the steps between two exchanges, in place of the chosen ones."""
    momentum: bool = True
    seed: int = 0


class Replica:
    """One node: its model buffer, and what its daemon knows of the gain."""

    def __init__(self, case: Case, first: Tensor) -> None:
        spec = TensorSpec("weights", (len(first),), "float32", Segment.PARAMETERS)
        chunks = CHUNKS if case.cost is None else FAST_CHUNKS
        self.buffer = SharedModelBuffer.create(Layout.build([spec], 256 * math.ceil(len(first) / 64 / chunks)))
        self.buffer.live[: len(first)] = first.numpy()
        self.averager = ChunkAverager(self.buffer)
        self.estimates = Estimates()
        self.measured_step = 0
        self._case = case

    def gain(self) -> Gain:
        speeds = self._case.speeds
        gain = self.estimates.gain(len(speeds), sum(speeds), outer_momentum=self._case.momentum)
        return gain if self._case.momentum else replace(gain, outer_part=0.0)

    def signal(self, chunks: range) -> tuple[bytes, float]:
        """Return this replica's own change and its similarity, which it sends with an exchange."""
        change = self.averager.own_change.measure(chunks)
        if (stride := self.averager.own_change.take_stride()) is not None:
            self.estimates.stepped(stride)
        return change, self.estimates.similarity.value

    def weights(self) -> Tensor:
        """Apply the pending deltas, and return the parameters themselves."""
        self.buffer.live += self.buffer.received
        self.buffer.received[:] = 0
        return torch.from_numpy(self.buffer.live)


class Exchange:
    """One running exchange."""

    def __init__(
        self, number: int, initiator: Replica, responder: Replica, sent: Counter[str], bits: int = EIGHTH.bits
    ) -> None:
        self.ends = initiator, responder
        self._number, self._counts = number, sent
        self._chunks = range(len(initiator.buffer.layout.chunks))
        self._signals = [end.signal(self._chunks) for end in self.ends]
        self._grids = GridChooser(initiator.averager.distances, bits)
        self._next = 0
        self._sent = self._carried = 0.0
        """What the initiator has sent, and what the link has carried of that, in models in int4."""
        self._under_way: deque[tuple[float, int, ChunkCode, Buffer]] = deque()
        """Each chunk without an answer, after the value of `_carried` at which it arrives."""

    def advance(self, models: float) -> bool:
        """Simulate one step of the exchange, and return False once it is complete.

        models: the bytes that the link carries each way in this step, as a fraction of the model's size in int4.
        """
        while self._under_way and self._under_way[0][0] <= self._carried:
            self._answer(*self._under_way.popleft()[1:])
        if self._next == len(self._chunks) and not self._under_way:
            self._end()
            return False
        self._carried += models
        while self._next < len(self._chunks) and self._sent < self._carried:
            self._send(self._next)
            self._next += 1
        return True

    def _send(self, chunk: int) -> None:
        averager, grid = self.ends[0].averager, self._grids.grid(chunk)
        code = codec_named(EIGHTH.codec) if grid is None else Modulo(grid, self._number, chunk)
        averager.outer_step(chunk)
        self._sent += (4 if grid is None else 1) / len(self._chunks)
        self._under_way.append((self._sent, chunk, code, averager.snapshot(chunk, code).payload))

    def _answer(self, chunk: int, code: ChunkCode, sent: Buffer) -> None:
        initiator, responder = (end.averager for end in self.ends)
        reply = Modulo(code.grid, self._number, chunk, sent) if isinstance(code, Modulo) else code
        responder.outer_step(chunk)
        answer = responder.snapshot(chunk, reply).payload
        if isinstance(code, Modulo) and isinstance(reply, Modulo) and code.check != reply.check:
            self._grids.missed(chunk)
            responder.distances.missed(chunk, code.grid)
            self._counts["missed"] += 1
            return
        responder.apply(reply, chunk, sent, answer)
        if isinstance(averaged := initiator.apply(code, chunk, answer, sent), Averaged):
            self._grids.answered(chunk, averaged.largest)
        self._counts[f"int{code.grid.bits}" if isinstance(code, Modulo) else "bf16"] += 1

    def _end(self) -> None:
        measured = cosine(self._signals[0][0], self._signals[1][0])
        for end, (_, heard) in zip(self.ends, reversed(self._signals), strict=True):
            end.estimates.similarity.hear(heard)
            if measured is not None and (step := end.buffer.header.step) > end.measured_step:
                end.estimates.compared(measured, step - end.measured_step)
                end.estimates.interval.measure(end.averager.own_change.interval_steps)
                end.measured_step = step


class Links:
    """Starts and advances the exchanges of all replicas."""

    def __init__(self, case: Case, replicas: Sequence[Replica]) -> None:
        self.chunks: Counter[str] = Counter()
        self._case, self._replicas = case, replicas
        self._running: dict[Replica, Exchange] = {}
        self._numbers, self._partners = itertools.count(1), random.Random(case.seed)

    def step(self) -> None:
        for one in self._replicas:
            inbound = Counter(exchange.ends[1] for exchange in self._running.values())
            free = [other for other in self._replicas if other is not one and inbound[other] < MAX_INBOUND]
            if one not in self._running and free:
                self._running[one] = Exchange(next(self._numbers), one, self._partners.choice(free), self.chunks)
        load = Counter(end for exchange in self._running.values() for end in exchange.ends)
        for one, exchange in list(self._running.items()):
            if not exchange.advance(2 / self._case.exchange_steps / max(load[end] for end in exchange.ends)):
                del self._running[one]


class FastLinks:
    """Starts exchanges in int8 at the steps at which the daemon would. Each is complete within its step."""

    def __init__(self, case: Case, replicas: Sequence[Replica]) -> None:
        self.chunks: Counter[str] = Counter()
        self.exchanges = 0
        self._case, self._rng = case, random.Random(case.seed)
        self._countdowns = {replica: Countdown(self._rng) for replica in replicas}
        self._steps = dict.fromkeys(replicas, 0)

    def step(self) -> None:
        for one, countdown in self._countdowns.items():
            before, self._steps[one] = self._steps[one], one.buffer.header.step
            if countdown.stepped(self._steps[one] - before):
                self._exchange(one, self._rng.choice([other for other in self._countdowns if other is not one]))

    def _exchange(self, initiator: Replica, responder: Replica) -> None:
        case, self.exchanges = self._case, self.exchanges + 1
        exchange = Exchange(self.exchanges, initiator, responder, self.chunks, QUARTER.bits)
        while exchange.advance(math.inf):
            pass
        self._countdowns[responder].answered()
        for end in exchange.ends:
            nodes, machines, steps = len(case.speeds), sum(case.speeds), end.buffer.header.step
            situation = Situation(nodes=nodes, machines=machines, cost=case.cost or 0.0, steps=steps)
            self._countdowns[end].interval = case.interval or best_interval(situation, end.estimates)


Result = tuple[Tensor, dict[str, float]]
"""The mean of the models, and the figures of the training."""
Training = Generator[tuple[Tensor, Tensor], Tensor, Result]
"""Yields the parameters and the windows of the replicas that make a step, and receives their gradients."""


def train(case: Case, first: Tensor) -> Result:
    """Train from the parameters `first`."""
    return side_by_side(Model(case.width), [training(case, first)])[0]


def side_by_side(model: Model, trainings: Sequence[Training]) -> list[Result]:
    """Run trainings of the same model to their ends. Their gradients are computed together, as that is faster."""
    waiting, results = {one: next(one) for one in trainings}, {}
    while waiting:
        rows, windows = (torch.cat(parts) for parts in zip(*waiting.values(), strict=True))
        (gradients,) = torch.autograd.grad(model.losses(rows.requires_grad_(), windows).sum(), rows)
        parts = gradients.nan_to_num_(0, 0, 0).split([len(own) for own, _ in waiting.values()])
        for one, part in zip(list(waiting), parts, strict=True):
            try:
                waiting[one] = one.send(part)
            except StopIteration as end:
                results[one] = end.value
                del waiting[one]
    return [results[one] for one in trainings]


def training(case: Case, first: Tensor) -> Training:
    """Return a training from the parameters `first`, for `side_by_side`."""
    model, (text, test) = Model(case.width), texts("manual" if case.fine_tuning else "source")
    rate = BEST_RATES[case.optimizer] * (0.5 if case.fine_tuning else 1) * 32 / case.width
    replicas = [Replica(case, first) for _ in case.speeds]
    links = Links(case, replicas) if case.cost is None else FastLinks(case, replicas)
    draws = torch.Generator().manual_seed(case.seed)
    moments = [(torch.zeros_like(first), torch.zeros_like(first)) for _ in replicas]
    done, ticks = 0.0, 0
    while done < 1 - 1e-9:
        ticks += 1
        due = [at for at, speed in enumerate(case.speeds) if int(ticks * speed) > replicas[at].buffer.header.step]
        rows = torch.stack([replicas[at].weights()[: len(first)] for at in due])
        starts = torch.randint(len(text) - CONTEXT, [len(rows), BATCH], generator=draws)
        gradients = yield rows, windows_at(text, starts)
        if len(replicas) > 1:
            links.step()
        for at, gradient in zip(due, gradients, strict=True):
            replica = replicas[at]
            replica.buffer.header.step += 1
            weights, gain = replica.weights()[: len(first)], replica.gain()
            update = update_of(case.optimizer, model, weights, gradient, moments[at], replica.buffer.header.step)
            header = replica.buffer.header
            header.learning_rate, header.rate_factor = rate * schedule(done), gain.rate_factor(done)
            weights.sub_(update, alpha=header.learning_rate * header.rate_factor)
            replica.averager.outer_momentum.set(gain.momentum(done))
            done += gain.weight / case.batches
    mean = torch.stack([replica.weights()[: len(first)] for replica in replicas]).mean(0)
    for replica in replicas:
        replica.buffer.close()
    parts = {name: round(count / links.chunks.total(), 3) for name, count in links.chunks.items()}
    if isinstance(links, FastLinks) and links.exchanges:
        parts["interval"] = round(ticks * len(replicas) / 2 / links.exchanges, 1)
    loss = model.losses(mean[None], test[None]).item()
    return mean, {"loss": round(loss, 4), "speed_up": round(case.batches / ticks, 2), **parts}


GROUPS = {
    "AdamW": (Case(), 3),
    "AdamW, fine-tuning": (Case(fine_tuning=True), 3),
    "SGD": (Case(optimizer="SGD"), 3),
    "AdamW, twice as wide": (Case(width=64), 3),
    "AdamW, exchanges of 10 steps": (Case(exchange_steps=10), 1),
    "AdamW, exchanges of 200 steps": (Case(exchange_steps=200), 1),
    "AdamW, speeds 1, 1, 1/2, 1/4": (Case(speeds=(1, 1, 0.5, 0.25)), 1),
    "AdamW, two replicas": (Case(speeds=(1, 1)), 1),
    "AdamW, ten outer steps": (Case(batches=512), 3),
    "fine-tuning, ten outer steps": (Case(batches=512, fine_tuning=True), 3),
    "SGD, ten outer steps": (Case(batches=512, optimizer="SGD"), 3),
}
"""What is compared, and with how many seeds."""


def compare(titles: Sequence[str], most_batches: int) -> Iterator[dict[str, object]]:
    """Yield the results of each group by seed: of one machine, of a higher rate alone, and with outer momentum."""

    @functools.cache
    def trained(case: Case) -> Result:
        first = Model(case.width).first_parameters([case.seed])[0]
        if case.fine_tuning:
            first, _ = trained(Case(speeds=(1,), batches=most_batches))
        weights, result = train(case, first)
        print(case, result, file=sys.stderr, flush=True)
        return weights, result

    for title in titles:
        group, seeds = GROUPS[title]
        cases = [replace(group, seed=seed, batches=min(group.batches, most_batches)) for seed in range(seeds)]
        yield {
            "title": title,
            "alone": [trained(replace(case, speeds=(1,), exchange_steps=Case.exchange_steps))[1] for case in cases],
            "rate": [trained(replace(case, momentum=False))[1] for case in cases],
            "momentum": [trained(case)[1] for case in cases],
        }
