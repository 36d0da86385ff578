"""Simulate the agreements on each epoch's model, with kills, freezes and partitions at any point.

Participant, coordinator and budget are those of real nodes. A model is one integer, so any change of the sum is a bug,
never rounding. An exchange is one instant here, and membership is an oracle that is late: `exchange` and `membership`
simulate those in full.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from adpsgd_node.core.agreement.budget import WaitBudget
from adpsgd_node.core.agreement.coordinator import Coordinator
from adpsgd_node.core.agreement.message import CALL_S, HOLD_S, NO_ROUND, Place, most_copies_sent
from adpsgd_node.core.agreement.participant import (
    Answered,
    Arrived,
    Average,
    Averaged,
    Call,
    Conclude,
    Effect,
    Event,
    MembersChanged,
    Outcome,
    Participant,
    PassChanged,
    Unanswered,
)
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.sim.clock import Clock, Timer
from adpsgd_node.sim.cluster.network import Link, Network

NOTICE_S = (1.0, 6.0)
"""Shortest and longest time between two looks of a node at who is alive."""


@dataclass(frozen=True, slots=True)
class Agreement:
    """What one node has reported at the end of a round."""

    node: NodeId
    epoch: int
    place: Place
    model: int


@dataclass(slots=True, eq=False)
class Worker:
    """One node with its script."""

    id: NodeId
    step_s: float
    validation_s: float
    participant: Participant
    coordinator: Coordinator
    budget: WaitBudget = field(default_factory=WaitBudget)
    timer: Timer = field(init=False)
    model: int = 0
    pending: int = 0
    """The deltas that the model lacks."""
    epoch: int = 0
    is_running: bool = True
    frozen_until: float = 0.0
    frozen_s: float = 0.0
    """The time of all its freezes so far, which does not count as training or waiting."""
    began: float = 0.0
    """When the present pass or wait has begun, by the clock without these freezes."""
    trained_s: float = 0.0
    waited_s: float = 0.0
    longest_wait_s: float = 0.0
    most_sent: int = 0
    """The most copies of the model that it has sent in one round."""
    held: list[_OpenCall] = field(default_factory=list)
    """The calls whose answers it keeps back as the coordinator."""
    place: Place | None = None
    sums: dict[int, dict[NodeId, int]] = field(default_factory=dict)
    """For the key of each tree, the sums that have arrived, and its own model."""
    mean: int = 0

    @property
    def address(self) -> Address:
        return Address(f"{self.id.name}:{self.id.boot}")


@dataclass(slots=True, eq=False)
class _OpenCall:
    caller: Worker
    call: Call
    has_ended: bool = False


class AgreementSimulation:
    """A cluster that trains epochs of `epoch_steps` steps. The same seed and calls repeat a run."""

    def __init__(self, epoch_steps: int, transfer_s: float, *, seed: int = 0, link: Link | None = None) -> None:
        """transfer_s: the time in which a node sends one copy of the model."""
        self.clock = Clock()
        self.network = Network(random.Random(f"{seed} network"), link)
        self.workers: list[Worker] = []
        self.agreements: list[Agreement] = []
        self.steps = 0
        self.total = 0
        """The sum of all first models and all steps, to which the models must add up, with those of killed nodes."""
        self._epoch_steps = epoch_steps
        self._transfer_s = transfer_s
        self._rng = random.Random(f"{seed} cluster")
        self._at: dict[NodeId, Worker] = {}

    def start(self, name: str, step_s: float, validation_s: float = 0.0) -> Worker:
        """Start a node, which begins in the run's present epoch."""
        node = NodeId(name, len(self.workers) + 1)
        worker = Worker(node, step_s, validation_s, Participant(node), Coordinator(random.Random(self._rng.random())))
        worker.timer = Timer(partial(self._at_time, worker), partial(self._expire, worker))
        worker.model = self._rng.randrange(1 << 40)
        self.total += worker.model
        self.workers.append(worker)
        self._at[node] = worker
        self._after(worker, 0.0, self._look_at_members, worker)
        self._after(worker, 0.0, self._begin_pass, worker)
        return worker

    def kill(self, worker: Worker) -> None:
        worker.is_running = False

    def freeze(self, worker: Worker, seconds: float) -> None:
        """Stop daemon and script for so long. All that is due meanwhile happens afterwards."""
        if worker.frozen_until <= self.clock.now:
            worker.frozen_until = self.clock.now + seconds
            worker.frozen_s += seconds

    def running(self) -> list[Worker]:
        return [worker for worker in self.workers if worker.is_running]

    def _at_time(self, worker: Worker, time: float, action: Callable[..., object], *arguments: object) -> None:
        def act() -> None:
            if self.clock.now < worker.frozen_until:
                self.clock.at(worker.frozen_until, act)
            elif worker.is_running:
                action(*arguments)

        self.clock.at(time, act)

    def _after(self, worker: Worker, seconds: float, action: Callable[..., object], *arguments: object) -> None:
        self._at_time(worker, self.clock.now + seconds, action, *arguments)

    def _send(self, source: Worker, target: Worker, action: Callable[[], object], seconds: float = 0.0) -> None:
        transit_s = 0.0 if source is target else self.network.transit_s(source.address, target.address)
        if transit_s is not None:
            self._after(target, seconds + transit_s, action)

    def _reaches(self, worker: Worker, other: Worker) -> bool:
        is_awake = other.is_running and other.frozen_until <= self.clock.now
        return other is worker or (is_awake and self.network.connected(worker.address, other.address))

    def _reachable(self, worker: Worker) -> list[Worker]:
        return [other for other in self.workers if self._reaches(worker, other)]

    def _look_at_members(self, worker: Worker) -> None:
        members = tuple(other.id for other in self._reachable(worker))
        worker.coordinator.members_changed(members, self.clock.now)
        self._answer_held(worker)
        self._tell(worker, MembersChanged(members))
        self._after(worker, self._rng.uniform(*NOTICE_S), self._look_at_members, worker)

    # The script

    def _own_time(self, worker: Worker) -> float:
        return self.clock.now - worker.frozen_s

    def _begin_pass(self, worker: Worker) -> None:
        worker.epoch, worker.began = self.steps // self._epoch_steps, self._own_time(worker)
        self._tell(worker, PassChanged(NO_ROUND if worker.budget.is_suspended else worker.epoch + 1))
        self._after(worker, worker.step_s, self._step, worker)

    def _step(self, worker: Worker) -> None:
        change = self._rng.randrange(-1000, 1000)
        worker.model, worker.pending = worker.model + worker.pending + change, 0
        self.total += change
        self.steps += 1
        if self._reaches(worker, partner := self._rng.choice(self.workers)):
            delta = (partner.model + partner.pending - worker.model) // 2
            worker.pending += delta
            partner.pending -= delta
        if self.steps < (worker.epoch + 1) * self._epoch_steps:
            self._after(worker, worker.step_s * self._rng.uniform(0.9, 1.1), self._step, worker)
        else:
            self._end_pass(worker)

    def _end_pass(self, worker: Worker) -> None:
        seconds = self._own_time(worker) - worker.began
        worker.trained_s += seconds
        worker.budget.trained(seconds)
        worker.began = self._own_time(worker)
        link_s = self._transfer_s * most_copies_sent(len(self._reachable(worker)))
        if (allowance := worker.budget.allow(link_s)) is None:
            self._validate(worker)
        else:
            self._tell(worker, Arrived(round=worker.epoch + 1, schema=b"", allowance=allowance))

    def _conclude(self, worker: Worker, conclude: Conclude) -> None:
        seconds = self._own_time(worker) - worker.began
        worker.waited_s += seconds
        worker.longest_wait_s = max(worker.longest_wait_s, seconds)
        cost_s = None if conclude.outcome is Outcome.MISSED else max(0.0, seconds - conclude.waited_s)
        worker.budget.spent(seconds, cost_s)
        if conclude.outcome is Outcome.AGREED:
            worker.pending += worker.model - worker.mean
            worker.model = worker.mean
            self.agreements.append(Agreement(worker.id, worker.epoch, conclude.place, worker.model))
        worker.place = None
        worker.sums.pop(conclude.place.key, None)
        self._after(worker, 0.0, self._validate, worker)

    def _validate(self, worker: Worker) -> None:
        self._tell(worker, PassChanged(NO_ROUND))
        self._after(worker, worker.validation_s, self._begin_pass, worker)

    # The protocol

    def _tell(self, worker: Worker, event: Event) -> None:
        self._execute(worker, worker.participant.handle(event, self.clock.now))

    def _expire(self, worker: Worker) -> None:
        deadline = worker.participant.deadline()
        is_due = deadline is not None and deadline <= self.clock.now
        self._execute(worker, worker.participant.expire(self.clock.now) if is_due else [])

    def _execute(self, worker: Worker, effects: list[Effect]) -> None:
        worker.timer.set(worker.participant.deadline())
        for effect in effects:
            match effect:
                case Call():
                    self._call(worker, effect)
                case Average(place):
                    worker.place = place
                    self._add(worker, place.key, worker.id, worker.model + worker.pending)
                case Conclude():
                    self._conclude(worker, effect)

    def _call(self, worker: Worker, call: Call) -> None:
        coordinator, open_call = self._at[call.coordinator], _OpenCall(worker, call)
        self._send(worker, coordinator, partial(self._hear, coordinator, open_call))
        self._after(worker, CALL_S, self._end_call, open_call, Unanswered(call))

    def _end_call(self, open_call: _OpenCall, event: Answered | Unanswered) -> None:
        if not open_call.has_ended:
            open_call.has_ended = True
            self._tell(open_call.caller, event)

    def _hear(self, worker: Worker, open_call: _OpenCall) -> None:
        report = open_call.call.report
        worker.coordinator.hear(report, self.clock.now)
        worker.held.append(open_call)
        self._answer_held(worker)
        self._after(worker, min(HOLD_S, report.patience_s), self._answer_held, worker, open_call)

    def _answer_held(self, worker: Worker, due: _OpenCall | None = None) -> None:
        """Answer the calls whose round has begun. due: a call that must not be kept back any longer."""
        if due in worker.held:
            worker.coordinator.begin_due_rounds(self.clock.now)
        for held in list(worker.held):
            place = worker.coordinator.answer(held.call.report)
            if place is not None or held is due:
                worker.held.remove(held)
                self._send(worker, held.caller, partial(self._end_call, held, Answered(held.call, place)))

    def _add(self, worker: Worker, key: int, source: NodeId, value: int) -> None:
        """Add a child's sum or the node's own model, and pass the result on once it is complete."""
        sums = worker.sums.setdefault(key, {})
        sums[source] = value
        place = worker.place
        if place is None or place.key != key or len(sums) <= len(place.children):
            return
        worker.most_sent = max(worker.most_sent, len(place.children) + bool(place.parent))
        if place.parent is None:
            self._take_mean(worker, key, sum(sums.values()) // place.nodes, self._transfer_s)
        else:
            parent = self._at[place.parent]
            self._send(worker, parent, partial(self._add, parent, key, worker.id, sum(sums.values())))

    def _take_mean(self, worker: Worker, key: int, mean: int, seconds: float = 0.0) -> None:
        """Pass the mean on. The chunks of all links overlap, so only the root's links take the model's time."""
        place = worker.place
        if place is None or place.key != key:
            return
        seconds *= most_copies_sent(place.nodes)
        for child in map(self._at.__getitem__, place.children):
            self._send(worker, child, partial(self._take_mean, child, key, mean), seconds)
        worker.mean = mean
        self._after(worker, seconds, self._tell, worker, Averaged(key, has_mean=True))
