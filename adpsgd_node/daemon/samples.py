"""Share the samples of the run with the other nodes: the calls, timers and shared memory around `core.assignment`.

The daemon assigns its trainer a few seconds' worth of samples ahead, and shows it which ones would follow, so that no
step waits for the daemon or another node. Nodes of earlier releases, and algorithms whose nodes step together, divide
each pass evenly instead; the trainer does that by itself.

Fix the seed of a new run's order of samples, and show the run's seed to the trainer.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from adpsgd_node.core.assignment import (
    Answer,
    Answered,
    Ask,
    Asked,
    AssignmentProtocol,
    Founded,
    Gossip,
    Heard,
    Leaving,
    LimitChanged,
    MembersChanged,
    Ranges,
    Reservation,
    SendAnswer,
    SendAsk,
    SendGossip,
)
from adpsgd_node.core.assignment.data_sums import DataSums, differ
from adpsgd_node.core.assignment.message import Assignment
from adpsgd_node.core.assignment.order_seed import OPEN_SEED
from adpsgd_node.core.assignment.protocol import Effect, Event
from adpsgd_node.core.assignment.ranges import Span, pop_first
from adpsgd_node.core.membership.member import HOLDING, Member, Phase
from adpsgd_node.core.run_state import Run
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.runtime.driver import Driver
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import TransportError, UnknownCallError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId
from adpsgd_node.model_buffer.assigned_table import ENTRIES, AssignedTable, Supply
from adpsgd_node.model_buffer.header import STEP_SECONDS_ENTRIES, Command, Header
from adpsgd_node.net.transport import Method, Transport, check_caller_name
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.samples import SampleNews, decode_sample_news, encode_sample_news

GOSSIP_S = 1.0
"""Time between two calls to a random node."""
CALL_TIMEOUT_S = 2.0
FOUND_AFTER_S = 5.0
"""After this time without a node that assigns the samples, the first of those that want some does."""
AHEAD_BATCHES = 4
AHEAD_S = 2.0
"""So much is assigned to the trainer ahead: at least so many batches, and what it trains in so many seconds."""
MEASURED_STEPS = 16
"""Steps from whose mean time that is computed."""
COLLECTED_PEERS = 16
"""Most peers that `collect` asks. Each also passes on what it knows of other nodes."""
COMPARED_PEERS = 3
"""Peers with which a node compares its data and its first batches as soon as it knows them."""

FOUNDER_S = 5.0
"""How long a node waits for the seed of the node that started the run, before it fixes that of its own script."""


class SampleSharing:
    """The samples of one node, from when its script first asks for some."""

    def __init__(
        self,
        identity: NodeId,
        run_id: RunId,
        transport: Transport,
        membership: MembershipIo,
        tasks: Tasks,
        rng: random.Random,
        training: TrainerView,
        target: Callable[[], int],
        *,
        run: Run,
        enabled: bool,
    ) -> None:
        """target: returns the samples after which the run ends; 0: none. enabled: whether the algorithm allows it."""
        self.founder = False
        """Whether this node has begun the run, or resumed it from a checkpoint."""
        self.restored = (0, Ranges())
        """The value of `trained` in that checkpoint."""
        self.same_batches = ""
        """A peer whose script has trained on the same first batches as this node's; empty: none is known."""
        self.other_order = ""
        """A peer whose sampler yields another order than this node's; empty: none is known."""
        self.other_data = ""
        """A peer whose training set has other samples than this node's; empty: none is known."""
        self.seed = SeedChoice(run)
        self._identity = identity
        self._run_id = run_id
        self._transport = transport
        self._membership = membership
        self._tasks = tasks
        self._rng = rng
        self._training = training
        self._target = target
        self._enabled = enabled
        self._protocol: AssignmentProtocol | None = None
        """Decides which samples this node trains; None until its script asks for some."""
        self._driver: Driver[Event, Effect]
        """Runs `_protocol`, and is created with it."""
        self._left = False
        """Whether this node takes no more samples, and has left its remaining ones to others."""
        self._size = 0
        """Number of samples in the script's data set."""
        self._since = 0.0
        """Loop time at which the script first asked for samples."""
        self._limit: int | None = None
        """Samples after which the run ends, as `_protocol` knows it; None: no target."""
        self._live: frozenset[NodeId] = frozenset()
        """Live peers that share samples, as `_protocol` knows them."""
        self._sharing: set[NodeId] = set()
        """Nodes that share samples, as far as known."""
        self._for_callers: dict[NodeId, Ask] = {}
        """Asks to nodes that cannot be called, until they call."""
        self._pending: deque[Span] = deque()
        """What the trainer was assigned and has not used up."""
        self._appended = self._counted = self._released = 0
        """Samples assigned to the trainer, and those that it has used and released, since its script has started."""
        self._step_samples = 1
        """Samples in a step of the script."""
        self._data_sums: DataSums = ()
        """Describes a few samples of this node's training set; empty: its script has not read any."""
        self._compared_batches = 0
        """The digest of this node's first batches that peers were sent."""
        self._log = EventLog("samples")

    def follow(self) -> None:
        """Follow the trainer: count what it has used, and assign it more. Called after its steps, and now and then."""
        model_buffer = self._training.model_buffer
        if model_buffer is None or not self._training.has_model:
            return
        header = model_buffer.header
        self.seed.follow(header.assigned, asyncio.get_running_loop().time(), founder=self.founder)
        if header.batches_digest != self._compared_batches:
            self._compared_batches = header.batches_digest
            self._send_for_comparison()
        size, batch = header.assigned.wanted
        if self._protocol is None and not (size and batch):  # the trainer may have written only one of the two so far
            return
        if not self._enabled or self._left:
            header.assigned.supply = Supply.NONE
            return
        if self._protocol is None:
            self._begin(size, batch)
        protocol, now = self._protocol, asyncio.get_running_loop().time()
        assert protocol is not None, "it has just begun"
        if size not in (0, self._size):
            self._give_up(f"this script has data sets of {self._size} and {size} samples")
            return
        self._step_samples, protocol.resting = batch or self._step_samples, not batch
        # Peers cut what they give at multiples of `protocol.batch`, so they never cut through a group.
        protocol.batch = -(-self._step_samples // header.assigned.group) * header.assigned.group
        if (target := self._target() or None) != self._limit:
            self._limit = target
            self._driver.post(LimitChanged(target))
        self._count_trained(protocol, header, now)
        self._assign(protocol, header, now)

    def _begin(self, size: int, batch: int) -> None:
        """Begin to share the samples of a data set of this size. `batch`: samples in one step of this node."""
        now = asyncio.get_running_loop().time()
        self._size, self._since = size, now
        rng = random.Random(f"samples/{self._identity}")
        self._protocol = AssignmentProtocol(self._identity, size, batch=batch, rng=rng)
        self._driver = Driver(self._protocol, self._execute)
        if self.founder:
            self._found()
        self._tasks.start("share samples", self._gossip())

    def _found(self) -> None:
        """Be the node that begins to assign the run's samples, from where the run stands."""
        size, trained = self.restored
        known = size == self._size and self.founder
        self._driver.post(Founded.after(trained) if known else Founded(self._membership.swim.progress.totals().samples))

    @property
    def all_trained(self) -> bool:
        """Whether the nodes have trained all samples up to the run's target, as far as this node knows."""
        return self._protocol is not None and self._limit == self._target() and self._protocol.finished

    def trained(self) -> tuple[int, Ranges]:
        """Return the samples in an epoch, and the positions that the run has trained; 0: they are not known."""
        if self._protocol is None:
            return self.restored
        return (
            (self._size, self._protocol.all_trained)
            if self._enabled and self._protocol.assignment.term
            else (0, Ranges())
        )

    def _assign(self, protocol: AssignmentProtocol, header: Header, now: float) -> None:
        """Keep enough samples ahead of the trainer."""
        assigned = header.assigned
        undrawn = self._appended - assigned.drawn - self._released
        ahead = (
            0 if protocol.resting else self._step_samples * _steps_ahead(header, self._counted // self._step_samples)
        )
        while undrawn < ahead and len(self._pending) < ENTRIES and protocol.held:
            end = protocol.held.spans[0][0] % self._size + ahead - undrawn
            taken = protocol.draw(ahead - undrawn + -end % assigned.group, now)  # up to the end of a group
            spans = taken.spans[: ENTRIES - len(self._pending)]
            protocol.returned(taken - Ranges(spans))
            for start, stop in spans:
                assigned.append(start, stop)
                self._pending.append((start, stop))
                self._appended += stop - start
                undrawn += stop - start
        self._driver.carry_out(())  # sets the timer, as there may be less work
        assigned.reserve = protocol.reserve
        starves = self._limit is not None and not protocol.held
        assigned.untrained = (Ranges.of([(0, self._limit or 0)]) - protocol.all_trained).total if starves else 0
        assigned.supply = Supply.OVER if protocol.finished else Supply.FLOWING
        if protocol.finished:
            header.command = Command.STOP

    def _count_trained(self, protocol: AssignmentProtocol, header: Header, now: float) -> None:
        """Count what the trainer has used of the assigned samples, and take back what it has released."""
        released = header.assigned.released - self._released
        used = header.assigned.trained - self._counted
        self._counted, self._released = self._counted + used, self._released + released
        protocol.trained(used, now, header.assigned.trained_early)
        pop_first(self._pending, used)
        protocol.returned(pop_first(self._pending, released))

    def script_ended(self) -> None:
        """Take back what the script was assigned and has not used: the next one, or another node, gets it."""
        model_buffer = self._training.model_buffer
        if self._protocol is not None and model_buffer is not None:
            now = asyncio.get_running_loop().time()
            self._count_trained(self._protocol, model_buffer.header, now)
            self._protocol.returned(Ranges.of(self._pending))
            self._protocol.trained(
                0, now, model_buffer.header.assigned.trained_early
            )  # some may have been assigned meanwhile
        self._pending.clear()
        self._appended = self._counted = self._released = 0
        if model_buffer is not None:
            model_buffer.header.assigned.clear()

    def leave(self) -> None:
        """Leave all that this node has not trained to another one."""
        if self._protocol is not None and not self._left:
            self.follow()
            self._left = True
            self._driver.post(Leaving())

    async def collect(self) -> None:
        """Ask peers which samples they have trained, for a checkpoint after the last step of all nodes.

        Regular gossip reaches only nodes that train, so a node that has stopped has missed the others' last steps.
        """
        if self._protocol is None or not self._enabled:
            return
        peers = [peer for peer in self._membership.peers() if not peer.outbound_only and peer.phase in HOLDING]
        asked = self._rng.sample(peers, min(COLLECTED_PEERS, len(peers)))
        await asyncio.gather(*(self._call(peer.address, self._news()) for peer in asked))

    def close(self) -> None:
        """Stop all timers."""
        if self._protocol is not None:
            self._driver.close()

    # Other nodes

    async def answer(self, data: bytes) -> bytes:
        """Answer what another node tells and asks."""
        news = decode_sample_news(data)
        check_caller_name(news.source.name)
        if news.run_id != self._run_id:
            raise WireError(f"{news.source.name} belongs to run {news.run_id!r}, this node to run {self._run_id!r}")
        answer = None
        if self._hear(news) and news.ask is not None:
            assert self._protocol is not None, "else it hears nothing"
            for effect in self._protocol.handle(Asked(news.ask), asyncio.get_running_loop().time()):
                if isinstance(effect, SendAnswer):
                    answer = effect.answer
            self._driver.carry_out(())
            self.follow()  # what was given away must leave the reserve
        return self._news(ask=self._for_callers.get(news.source), answer=answer)

    def _hear(self, news: SampleNews) -> bool:
        """Process what a node sends; return whether it shares the same samples."""
        self._compare(news)
        if self._protocol is None or news.size != self._size:
            return False
        self._sharing.update(reservation.node for reservation in news.gossip.reservations)
        self._follow_members()
        self._driver.post(Heard(news.gossip))
        if news.answer is not None:
            self._for_callers.pop(news.source, None)
            self._driver.post(Answered(news.answer))
            self.follow()  # the trainer may have run out of samples
        return True

    def _compare(self, news: SampleNews) -> None:
        """Warn once if a peer trains on the same batches as this node, has another order, or has other data."""
        order, batches = self._digests()
        peer = news.source.name
        if batches and news.batches == batches and not self.same_batches:
            self.same_batches = peer
            self._log.warning(
                f"this node and {peer} train on the same batches, so the run learns less than its samples suggest: "
                "write loader = node.loader(loader). Without a DataLoader, draw batches at random, or choose them by "
                "the step of `for step in node.steps(N)`"
            )
        if order and news.order not in (0, order) and not self.other_order:
            self.other_order = peer
            self._log.warning(
                f"the sampler of {peer} yields another order than that of this node, so an epoch trains some samples "
                "twice and others not at all: use the same data, sampler, seed and batch size on all nodes, and the "
                "same version of adpsgd-node"
            )
        if not self.other_data and differ(self._data_sums, news.data_sums):
            self.other_data = peer
            self._log.warning(
                f"the training data of {peer} differs from that of this node: at the same index, it has another sample "
                "or another label. So the nodes may learn contradictory labels, or train on each other's validation "
                "samples. Use the same files on all machines, sort lists of files and of classes (sorted(glob(...)), "
                "sorted(set(labels))), and give each random split a seed"
            )

    def _digests(self) -> tuple[int, int]:
        """Return the digests of the script's order and of its first batches."""
        model_buffer = self._training.model_buffer
        return (
            (0, 0) if model_buffer is None else (model_buffer.header.order_digest, model_buffer.header.batches_digest)
        )

    def compare_data(self, sums: DataSums) -> None:
        """Compare the sums of a few samples that the script has read with those of peers, from here on."""
        self._data_sums = sums
        self._send_for_comparison()

    def _send_for_comparison(self) -> None:
        """Send what this node knows of its data, its order and its batches to some peers, which answer with theirs."""
        peers = self._callable_peers()
        for peer in self._rng.sample(peers, min(COMPARED_PEERS, len(peers))):
            self._tasks.start(f"compare data with {peer.name}", self._call(peer.address, self._news()))

    def _callable_peers(self) -> list[Member]:
        """Return the peers that train, and that can be called."""
        return [peer for peer in self._membership.peers() if not peer.outbound_only and peer.phase is Phase.TRAINING]

    def _news(self, *, gossip: Gossip | None = None, ask: Ask | None = None, answer: Answer | None = None) -> bytes:
        """Return an encoded message with what this node knows of the samples, and with an ask or an answer, if any."""
        if gossip is None and self._protocol is not None:
            gossip = self._protocol.gossip(asyncio.get_running_loop().time())
        order, batches = self._digests()
        news = SampleNews(
            protocol=PROTOCOL_VERSION,
            run_id=self._run_id,
            source=self._identity,
            size=self._size,
            gossip=gossip or Gossip(Assignment(), (Reservation(node=self._identity),)),
            ask=ask,
            answer=answer,
            order=order,
            batches=batches,
            data_sums=self._data_sums,
        )
        return encode_sample_news(news)

    def _execute(self, effect: Effect) -> None:
        """Send a message of `_protocol` to another node. An ask to a node that cannot be called waits for its call."""
        to = effect.to
        address = self._membership.address_of(to)
        member = next((peer for peer in self._membership.peers() if peer.id == to), None)
        if member is None or address is None:
            return
        if member.outbound_only:
            if isinstance(effect, SendAsk):
                self._for_callers[to] = effect.ask
            return
        match effect:
            case SendAsk(_, ask):
                self._tasks.start(f"ask {to.name} for samples", self._call(address, self._news(ask=ask)))
            case SendAnswer(_, answer):
                self._tasks.start(f"give {to.name} samples", self._call(address, self._news(answer=answer)))
            case SendGossip(_, gossip):
                self._tasks.start(f"hand samples over to {to.name}", self._call(address, self._news(gossip=gossip)))

    async def _call(self, address: Address, message: bytes) -> None:
        """Send a message, and process the answer."""
        try:
            data = await self._transport.call(address, Method.SHARE, message, timeout_s=CALL_TIMEOUT_S)
            news = decode_sample_news(data)
        except UnknownCallError:
            name = next((peer.name for peer in self._membership.peers() if peer.address == address), address)
            self._give_up(f"{name} runs an earlier version of adpsgd-node, which cannot share the data by speed")
            return
        except (TransportError, WireError):
            return  # the machine asks again
        if self._hear(news) and news.ask is not None:
            self._driver.post(Asked(news.ask))  # the peer could not call this node, so its ask came with the answer
            self.follow()

    async def _gossip(self) -> None:
        """Send a random node what this one knows, regularly, as long as nodes share the samples."""
        while self._enabled:
            self._follow_members()
            if peers := self._callable_peers():
                await self._call(self._rng.choice(peers).address, self._news())
            self._found_if_nobody_does()
            self.follow()
            await asyncio.sleep(GOSSIP_S * self._rng.uniform(0.75, 1.25))

    def _found_if_nobody_does(self) -> None:
        """Begin to assign the samples if no node has for a while, and this is the first of the nodes that want some."""
        protocol = self._protocol
        if (
            protocol is None
            or protocol.assignment.term
            or asyncio.get_running_loop().time() - self._since < FOUND_AFTER_S
        ):
            return
        if self._identity == min(self._live | {self._identity}):
            self._found()

    def _follow_members(self) -> None:
        """Inform `_protocol` if the live nodes that share samples have changed."""
        live = frozenset(peer.id for peer in self._membership.peers() if peer.id in self._sharing)
        if live != self._live:
            self._live = live
            self._driver.post(MembersChanged(live | {self._identity}))

    def _give_up(self, why: str) -> None:
        """Divide the samples evenly from now on."""
        if not self._enabled or self._protocol is None:
            return
        self._enabled = False
        self._log.warning(
            f"{why}, so each node gets an equal part of the data: if some nodes are slower than others, the run does "
            "not train on all of it in each epoch"
        )
        if self._training.model_buffer is not None:
            self._training.model_buffer.header.assigned.supply = Supply.NONE
        self.leave()


def _steps_ahead(header: Header, made: int) -> int:
    """Return how many steps' samples the trainer is assigned ahead. No other node can ask for these.

    made: the script's steps so far. It gets no more than so many, as its first steps say little about its speed.
    """
    steps = range(header.step - min(made, header.step, MEASURED_STEPS) + 1, header.step + 1)
    seconds = sum(float(header.step_seconds[step % STEP_SECONDS_ENTRIES]) for step in steps)
    return max(AHEAD_BATCHES, min(made, int(AHEAD_S * len(steps) / seconds) if seconds else 0))


class SeedChoice:
    """The seed as one node knows it. It spreads and is stored as part of the run's state."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._proposed_at: float | None = None
        """When this node's script first waited for the seed."""

    def begin(self, assigned: AssignedTable) -> None:
        """Show the run's seed to a script that is about to train."""
        assigned.run_seed = self._run.state.order_seed

    def follow(self, assigned: AssignedTable, now: float, *, founder: bool) -> None:
        """Answer a script that waits for the seed. founder: whether this node has started or resumed the run."""
        if assigned.run_seed != OPEN_SEED:  # a seed that was shown never changes, so that all ranks read the same one
            return
        if self._run.state.order_seed == OPEN_SEED and (proposed := assigned.proposed_seed):
            self._proposed_at = now if self._proposed_at is None else self._proposed_at
            if founder or now - self._proposed_at >= FOUNDER_S:
                self._run.note(replace(self._run.state, order_seed=proposed))
        assigned.run_seed = self._run.state.order_seed
