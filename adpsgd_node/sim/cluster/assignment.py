"""Simulate the assignment of a run's samples to its nodes, and count the samples trained never or more than once."""

from __future__ import annotations

import itertools
import random
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial

from adpsgd_node.core.assignment import (
    Answered,
    Asked,
    AssignmentConfig,
    AssignmentProtocol,
    Founded,
    Gossip,
    Heard,
    Leaving,
    LimitChanged,
    MembersChanged,
    Ranges,
    SendAnswer,
    SendAsk,
    SendGossip,
)
from adpsgd_node.core.assignment.protocol import Effect, Event
from adpsgd_node.core.assignment.ranges import EMPTY
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.sim.clock import Clock, Timer
from adpsgd_node.sim.cluster.network import Link, Network

GOSSIP_S = 1.0
"""Time between two gossip messages that a node starts."""
LINGER_S = 5.0
"""Time for which a node that leaves goes on gossiping."""


@dataclass(slots=True, eq=False)
class Worker:
    """One node: its side of the assignment protocol, and a trainer that takes the same time for each sample."""

    id: NodeId
    protocol: AssignmentProtocol
    speed: float
    """Samples per second."""
    batch: int
    ahead: int
    """Batches that the workers of its loader draw ahead."""
    running: bool = True
    training: bool = True
    paused: bool = False
    members: set[NodeId] = field(default_factory=set)
    drawn: deque[Ranges] = field(default_factory=deque)
    step: int = 0
    """Number of the current step; an event of an earlier one is ignored."""
    busy: bool = False
    trained: int = 0
    """Samples trained so far."""
    told: dict[NodeId, int] = field(default_factory=dict)
    """How many samples it had trained when it sent its latest message to each other node, as far as these arrived."""
    killed: bool = False
    timer: Timer = field(init=False)
    """Set to the deadline of `protocol`."""
    needless_idle_s: float = 0.0
    """How long it has been idle although it could have trained a batch for another node (`_could_help`)."""


class AssignmentSimulation:
    """A cluster that trains `limit` samples, in passes over `size` samples. The same seed and calls repeat a run."""

    def __init__(
        self, size: int, limit: int, *, seed: int = 0, link: Link | None = None, config: AssignmentConfig | None = None
    ) -> None:
        self.clock = Clock()
        self.network = Network(random.Random(f"{seed} network"), link)
        self.size = size
        self.limit = limit
        self.workers: list[Worker] = []
        self.seen = EMPTY
        """Positions that some node has trained."""
        self.repeated = 0
        """Samples that were trained again."""
        self.asks = 0
        """Asks sent, repeated ones included."""
        self.ranges = 0
        """Most ranges in one list of a reservation."""
        self.longest_needless_idle_s = 0.0
        """Longest `needless_idle_s` of any node."""
        self._checkpoint = EMPTY
        """Positions that the last node to leave knew to be trained."""
        self._seed = seed
        self._rng = random.Random(f"{seed} cluster")
        self._config = config or AssignmentConfig()
        self._at: dict[NodeId, Worker] = {}

    def start(self, name: str, speed: float, batch: int, *, ahead: int = 0, boot: int = 1) -> Worker:
        """Start a node; one that nobody answers founds the run. The others learn of it within a few seconds."""
        node = NodeId(name, boot)
        rng = random.Random(f"{self._seed} {node}")
        protocol = AssignmentProtocol(node, self.size, batch=batch, rng=rng, config=self._config)
        worker = Worker(node, protocol, speed, batch, ahead)
        worker.timer = Timer(self.clock.at, partial(self._expire, worker))
        others = self.running()
        self.workers.append(worker)
        self._at[node] = worker
        self.tell(worker, LimitChanged(self.limit))
        for other in others:
            self.learn_of(worker, other, self._rng.uniform(0.0, 0.5))
            self.learn_of(other, worker, self._rng.uniform(0.0, 3.0))
        if all(other.paused for other in others):
            self.tell(worker, Founded.after(self._checkpoint))
        self.clock.after(self._rng.uniform(0.0, 0.5), self._gossip, worker)
        self._train(worker)
        return worker

    def running(self) -> list[Worker]:
        """Return the nodes that have not ended."""
        return [worker for worker in self.workers if worker.running]

    def learn_of(self, observer: Worker, worker: Worker, after_s: float, *, live: bool = True) -> None:
        """Make `observer` learn, after a time, that another node is live, or no longer live."""
        self.clock.after(after_s, self._update_members, observer, worker, live)

    def kill(self, worker: Worker) -> None:
        """End a node without notice. The others find out after a while, each at its own time."""
        worker.killed = True
        self._end(worker)
        for other in self.running():
            self.learn_of(other, worker, self._rng.uniform(4.0, 12.0), live=False)

    def drain(self, worker: Worker) -> None:
        """Make a node leave: it finishes its step, gives back the rest, and ends after `LINGER_S`."""
        worker.training = False
        if not worker.busy:
            self._leave(worker)

    def pause(self, worker: Worker, seconds: float) -> None:
        """Freeze a node. Messages to it are lost, and the others hold it dead meanwhile."""
        worker.paused = True
        worker.step += 1
        for other in self.running():
            if other is not worker:
                self.learn_of(other, worker, self._rng.uniform(4.0, 8.0), live=False)
                self.learn_of(other, worker, seconds + self._rng.uniform(0.0, 2.0))
        self.clock.after(seconds, self._resume, worker)

    def cut(self, side: Collection[Worker], seconds: float) -> None:
        """Separate some nodes from the others for a time. Each side holds the other one dead meanwhile."""
        rest = [worker for worker in self.running() if worker not in side]
        self.network.partition(*([Address(worker.id.name) for worker in part] for part in (side, rest)))
        self.clock.after(seconds, self.network.heal)
        for one, other in itertools.product(side, rest):
            for observer, worker in ((one, other), (other, one)):
                self.learn_of(observer, worker, self._rng.uniform(4.0, 8.0), live=False)
                self.learn_of(observer, worker, seconds + self._rng.uniform(0.0, 5.0))

    def tell(self, worker: Worker, event: Event) -> None:
        """Pass one event to a node now."""
        if worker.running and not worker.paused:
            self._carry_out(worker, worker.protocol.handle(event, self.clock.now))

    @property
    def finished(self) -> bool:
        """Whether all nodes know that all samples are trained."""
        return all(worker.protocol.finished for worker in self.running() if worker.training)

    @property
    def killed(self) -> int:
        """Samples that killed nodes had trained since their last message that reached a node that lived on."""
        survivors = {worker.id for worker in self.workers if not worker.killed}
        return sum(
            worker.trained - max((told for node, told in worker.told.items() if node in survivors), default=0)
            for worker in self.workers
            if worker.killed
        )

    @property
    def unseen(self) -> int:
        """Samples that no node has trained yet."""
        return self.limit - self.seen.total

    def run_until_finished(self, limit_s: float) -> bool:
        """Run until `finished`; return whether that was so within `limit_s`."""
        ends = self.clock.now + limit_s
        while not self.finished and self.clock.now < ends:
            self.clock.run(1.0)
            self._add_needless_idle_time(1.0)
        return self.finished

    def _update_members(self, observer: Worker, worker: Worker, live: bool) -> None:
        """Add a node to the live members that another one knows, or remove it."""
        if live and worker.training:
            observer.members.add(worker.id)
        else:
            observer.members.discard(worker.id)
        self.tell(observer, MembersChanged(frozenset(observer.members)))

    def _end(self, worker: Worker) -> None:
        """End a node's process, and with it the current step."""
        worker.running = worker.training = False
        if not worker.killed:
            self._checkpoint = worker.protocol.all_trained
        worker.step += 1

    def _leave(self, worker: Worker) -> None:
        """Make a node give back its samples, and end a little later. The others find out meanwhile."""
        worker.drawn.clear()
        self.tell(worker, Leaving())
        self.clock.after(LINGER_S, self._end, worker)
        for other in self.running():
            if other is not worker:
                self.learn_of(other, worker, self._rng.uniform(0.0, LINGER_S), live=False)

    def _resume(self, worker: Worker) -> None:
        """Continue a frozen node: it ends the step in which it was frozen, and runs its overdue timer."""
        worker.paused = False
        if worker.running:
            if worker.busy:
                self.clock.after(0.0, self._trained, worker, worker.step)
            self._carry_out(worker, worker.protocol.expire(self.clock.now))
            self.tell(worker, MembersChanged(frozenset(worker.members)))

    def _train(self, worker: Worker) -> None:
        """Start a step, if there are samples."""
        if worker.busy or not worker.training or worker.paused or worker.protocol.resting:
            return
        while len(worker.drawn) <= worker.ahead:
            drawn = worker.protocol.draw(worker.batch, self.clock.now)
            if not drawn:
                break
            worker.drawn.append(drawn)
        worker.timer.set(worker.protocol.deadline())
        if worker.drawn:
            worker.busy = True
            self.clock.after(worker.drawn[0].total / worker.speed, self._trained, worker, worker.step)

    def _trained(self, worker: Worker, step: int) -> None:
        """End a node's step: count its samples, and start the next one."""
        if worker.step != step:  # the node was frozen or ended during this step
            return
        worker.step += 1
        batch = worker.drawn.popleft()
        worker.busy = False
        worker.trained += batch.total
        worker.protocol.trained(batch.total, self.clock.now)
        self.repeated += (batch & self.seen).total
        self.seen |= batch
        if worker.training:
            self._train(worker)
        else:
            self._leave(worker)

    def _add_needless_idle_time(self, seconds: float) -> None:
        """Add `seconds` to the time of each idle node that could train a batch for another one (`_could_help`)."""
        for worker in self.workers:
            needless = worker.training and not worker.busy and not worker.paused and self._could_help(worker)
            worker.needless_idle_s = worker.needless_idle_s + seconds if needless else 0.0
            self.longest_needless_idle_s = max(self.longest_needless_idle_s, worker.needless_idle_s)

    def _could_help(self, idle: Worker) -> bool:
        """Return whether an idle node would finish a batch of another node before that node has trained all it holds.

        Until a node has finished its first step, the others do not know its speed, and take it for average at most.
        """
        mean = sum(worker.speed for worker in self.workers) / len(self.workers)
        speed = idle.speed if idle.trained else min(idle.speed, mean)
        for other in self.workers:
            if other.training and other.trained and not other.paused and other is not idle:
                held = other.protocol.held.total
                load = held + sum(drawn.total for drawn in other.drawn)
                if held and min(held, idle.batch) / speed < load / other.speed:
                    return True
        return False

    def _gossip(self, worker: Worker) -> None:
        """Send a node's gossip to a random member, which answers with its own; repeat this about every second."""
        if not worker.running:
            return
        if worker.members and not worker.paused:
            peer = self._at[self._rng.choice(sorted(worker.members))]
            self._pass_on(worker, peer, answer=True)
        self.clock.after(GOSSIP_S * self._rng.uniform(0.8, 1.2), self._gossip, worker)

    def _pass_on(self, worker: Worker, peer: Worker, event: Event | None = None, *, answer: bool = False) -> None:
        """Send a node's gossip, with an ask or an answer if there is one."""
        gossip = worker.protocol.gossip(self.clock.now)
        own = gossip.reservations[0]
        self.ranges = max(self.ranges, len(own.held.spans), len(own.kept.spans), len(own.trained.spans))
        self._send(worker, peer, self._heard, worker, gossip, event, answer)

    def _heard(self, peer: Worker, worker: Worker, gossip: Gossip, event: Event | None, answer: bool) -> None:
        """Pass a message of `worker` to `peer`. answer: whether `peer` sends its own gossip back."""
        self.tell(peer, Heard(gossip))
        if event is not None:
            self.tell(peer, event)
        if answer:
            self._pass_on(peer, worker)

    def _carry_out(self, worker: Worker, effects: Iterable[Effect]) -> None:
        """Send the messages of a node's assignment protocol, start a step if possible, and set the next timer."""
        for effect in effects:
            peer = self._at[effect.to]
            match effect:
                case SendAsk(_, ask):
                    self.asks += 1
                    self._pass_on(worker, peer, Asked(ask))
                case SendAnswer(_, answer):
                    self._pass_on(worker, peer, Answered(answer))
                case SendGossip(_, gossip):
                    self._send(worker, peer, self.tell, Heard(gossip))
        self._train(worker)
        worker.timer.set(worker.protocol.deadline())

    def _send(self, worker: Worker, peer: Worker, receive: Callable[..., None], *message: object) -> None:
        """Call `receive(peer, *message)` when the message arrives, unless the network loses it."""
        transit_s = self.network.transit_s(Address(worker.id.name), Address(peer.id.name))
        if transit_s is not None:
            self.clock.after(transit_s, self._arrive, worker, worker.trained, peer, receive, message)

    def _arrive(
        self, worker: Worker, told: int, peer: Worker, receive: Callable[..., None], message: tuple[object, ...]
    ) -> None:
        """Deliver a message of `worker`. told: how many samples that node had trained when it was sent."""
        if peer.running and not peer.paused:
            if peer.training:  # one that leaves may end before it passes the reservation on
                worker.told[peer.id] = max(told, worker.told.get(peer.id, 0))
            receive(peer, *message)

    def _expire(self, worker: Worker) -> None:
        """Inform a node's assignment protocol that its deadline has passed."""
        if worker.running and not worker.paused:
            self._carry_out(worker, worker.protocol.expire(self.clock.now))
