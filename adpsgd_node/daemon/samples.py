"""Share the run's samples with the other nodes, and supply this node's trainer with its part.

`core.assignment` decides which node trains which samples. This module adds the I/O: calls to peers, timers, and the
`AssignedTable` in shared memory. The daemon puts a few seconds' worth of samples into that table, and shows the trainer
which samples would follow (the *reserve*), so that no step waits for the daemon or for another node. With algorithms
whose nodes step together, each trainer instead takes an equal part of each epoch by itself.

Data that can only be read forward is not assigned. The trainers share it by reports (`core.assignment.lanes`), which
the daemons carry in the same messages.

Sharing works only if all nodes have the same data in the same order. So this module also fixes the seed of a new run's
order and shows it to the trainer (`SeedChoice`), and warns if a peer's data or order differs.
"""

from __future__ import annotations

import asyncio
import math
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
from adpsgd_node.core.assignment.data_sums import NO_SUMS, DataSums, differ
from adpsgd_node.core.assignment.lanes import MAX_GIFTS, Gift, LaneReport, with_earlier_gifts
from adpsgd_node.core.assignment.message import Assignment
from adpsgd_node.core.assignment.order_seed import OPEN_SEED
from adpsgd_node.core.assignment.protocol import Effect, Event
from adpsgd_node.core.assignment.ranges import Span, pop_first
from adpsgd_node.core.assignment.same_batches import BatchDigests, are_same
from adpsgd_node.core.joining.run_data import OPTION
from adpsgd_node.core.membership.member import HOLDING, Member, Phase
from adpsgd_node.core.run.progress import OwnCount, Totals
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.runtime.driver import Driver
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId
from adpsgd_node.model_buffer.assigned_table import ENTRIES, AssignedTable, Supply
from adpsgd_node.model_buffer.header import STEP_SECONDS_ENTRIES, Command, Header, TrainerState
from adpsgd_node.net.transport import Method, Transport, check_caller_name
from adpsgd_node.recent import RecentDict
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.samples import SampleNews, decode_sample_news, encode_sample_news

GOSSIP_S = 1.0
"""Mean time between two rounds of gossip."""
SEARCH_S = 0.2
"""Mean time between two rounds of gossip while the script waits for samples, and no assigner is known."""
CALL_TIMEOUT_S = 2.0
ASK_TIMEOUT_S = 8.0
"""Takes its place for an ask. All nodes may ask the same one at once, which then needs a while to answer the last."""
FOUND_AFTER_S = 5.0
"""If no node assigns samples for this long, the first by name of the nodes that want samples becomes the assigner."""
AHEAD_BATCHES = 4
"""Least number of batches that are assigned to the trainer in advance."""
AHEAD_S = 2.0
"""Seconds of training for which samples are assigned in advance, if that is more than `AHEAD_BATCHES`."""
AHEAD_PART = 0.25
"""Most of a node's share of the run's remaining samples that is assigned in advance, beyond `AHEAD_BATCHES`."""
MEASURED_STEPS = 16
"""Number of recent steps whose mean duration converts `AHEAD_S` to steps."""
FROZEN_S = 5.0
"""A daemon that has not run for this long was frozen. Its script has used up its assigned samples by then."""
COLLECTED_PEERS = 16
"""Most peers that `collect` asks. Each peer also passes on what it knows of other nodes."""
COMPARED_PEERS = 3
"""Number of peers with which a node compares its data and its first batches as soon as it knows them."""

FOUNDER_S = 5.0
"""How long a node waits for the seed of the node that started the run, before it fixes its own script's seed."""


class SampleSharing:
    """Runs the assignment of samples for one node, from the moment that its script first asks for samples."""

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
        """Prepare the sharing, which begins in `follow` once the script asks for samples.

        target: returns the number of samples after which the run ends, or 0 if there is no target.
        enabled: whether the algorithm allows nodes to share samples by their speed.
        """
        self.founder = False
        """Whether this node has begun the run, or resumed it from a checkpoint."""
        self.restored = (0, Ranges())
        """What `trained` returned when the checkpoint was written from which this node resumed the run."""
        self.same_batches = ""
        """Name of a peer whose script has trained on the same first batches as this node's; empty if none is known."""
        self.other_order = ""
        """Name of a peer whose sampler yields another order than this node's; empty if none is known."""
        self.other_data = ""
        """Name of a peer whose training set has other samples than this node's; empty if none is known."""
        self.seed = SeedChoice(run)
        self._run = run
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
        """Runs `_protocol`: keeps its timer and carries out its effects. Both are created together."""
        self._left = False
        """Whether this node takes no more samples, and has left its remaining ones to others."""
        self._size = 0
        """Number of samples in the script's data set."""
        self._since = 0.0
        """Loop time at which the script first asked for samples."""
        self._limit: int | None = None
        """Number of samples after which the run ends, as last told to `_protocol`; None if there is no target."""
        self._live: frozenset[NodeId] = frozenset()
        """Live peers that share samples, as last told to `_protocol`."""
        self._sharing: set[NodeId] = set()
        """Nodes that are known to share samples, because a reservation of theirs has arrived."""
        self._for_callers: dict[NodeId, Ask] = {}
        """Asks for outbound-only peers, which cannot be called. Each is sent in the replies to that peer's calls."""
        self._asked: set[NodeId] = set()
        """The peers to which the call with an ask is under way."""
        self._pending: deque[Span] = deque()
        """Ranges of positions in the trainer's table that it has neither trained nor released, in the table's order."""
        self._appended = self._counted = self._released = 0
        """Numbers of samples that the current script was assigned, has trained, and has released, in this order."""
        self._own_count = OwnCount()
        self._awake_at = math.inf
        self._step_samples = 1
        """Samples in a step of the script."""
        self._data_sums = NO_SUMS
        """Sums over a few samples of this node's training set; empty if its script has not read any."""
        self._compared_batches: tuple[int, BatchDigests] = (0, ())
        """The digest of this node's first batches that was last sent to peers for comparison."""
        self._lane: LaneReport | None = None
        """The trainer's latest report about its stream; None if it reads none."""
        self._lane_version = 0
        self._sent_gift: Gift | None = None
        """The trainer's latest gift of which its taker was told."""
        self._takers: RecentDict[int, NodeId] = RecentDict(MAX_GIFTS)
        """The peers whose reports were last shown to the trainer, by their lanes."""
        self._gossips = False
        self._was_called = False
        """Whether a peer has called this node since its last round of gossip."""
        self._log = EventLog("samples")

    def follow(self) -> None:
        """Count the samples that the trainer has used, and assign it more.

        Called after the trainer's steps, after messages that move samples, and in each round of gossip.
        """
        model_buffer = self._training.model_buffer
        if model_buffer is None or not self._training.has_model:
            return
        header = model_buffer.header
        self.seed.follow(header.assigned, asyncio.get_running_loop().time(), founder=self.founder)
        if (digests := (header.batches_digest, header.batch_digests)) != self._compared_batches:
            self._compared_batches = digests
            self._send_for_comparison()
        if self._enabled and header.own_lane.version != self._lane_version:
            self._follow_lane(header)
        if not self._gossips and header.batch_digests:
            self._begin_gossip()  # for nodes that join later, and cannot call this one
        size, batch = header.assigned.wanted
        # Other nodes need the founder's samples also while its own script catches up, and so wants none.
        if self._protocol is None and not (size and (batch or self.founder)):
            return
        if not self._enabled or self._left:
            header.assigned.supply = Supply.NONE
            return
        if self._protocol is None:
            self._begin(size, batch or self._step_samples)
        protocol, now = self._protocol, asyncio.get_running_loop().time()
        assert protocol is not None, "it has just begun"
        if size not in (0, self._size):
            self._give_up(f"this script has data sets of {self._size} and {size} samples")
            return
        self._step_samples, protocol.resting = batch or self._step_samples, not batch
        # Round up to whole groups of positions that must stay on one node. Peers cut what they give at multiples of
        # `protocol.batch`, so they never cut through a group.
        protocol.batch = -(-self._step_samples // header.assigned.group) * header.assigned.group
        if (limit := self._present_limit(protocol)) != self._limit:
            self._limit = limit
            self._driver.post(LimitChanged(limit))
        if protocol.assignment.term and protocol.assignment.completed_offset < self._run.begun_at:
            self._driver.post(Heard(Gossip(Assignment(completed_offset=self._run.begun_at), ())))
        self._count_trained(protocol, header, now)
        self._assign(protocol, header, now)

    def _present_limit(self, protocol: AssignmentProtocol) -> int | None:
        """Return the position up to which samples are assigned; None if there is no limit.

        Extra samples must not take the place of the script's own epochs, whose last samples may wait on a slow node.
        So until those are trained, the nodes get only as many further samples as they have declared extra.
        """
        limit, own_epochs, assignment = self._target(), self._run.target_samples, protocol.assignment
        if limit == own_epochs or assignment.opened < own_epochs:
            return own_epochs or None
        if Ranges.of([(assignment.completed_offset, own_epochs)]) - protocol.all_trained:
            earned = own_epochs + self._membership.swim.progress.totals().extra
            return max(own_epochs, earned - earned % self._size % protocol.batch)
        return limit or None

    def _begin(self, size: int, batch: int) -> None:
        """Start the protocol and its gossip, for a data set of `size` samples and steps of `batch` samples."""
        now = asyncio.get_running_loop().time()
        self._size, self._since = size, now
        rng = random.Random(f"samples/{self._identity}")
        self._protocol = AssignmentProtocol(
            self._identity,
            size,
            batch=batch,
            rng=rng,
            counter_of=lambda node: self._membership.swim.progress.of(node).samples,
        )
        self._driver = Driver(self._protocol, self._execute)
        if self.founder:
            self._found()
        self._begin_gossip()

    def _begin_gossip(self) -> None:
        if not self._gossips:
            self._gossips = True
            self._tasks.start("share samples", self._gossip())

    def _follow_lane(self, header: Header) -> None:
        """Read the trainer's new report about its stream, and tell the taker of a new gift at once."""
        version, lane = header.own_lane.version, header.own_lane.read()
        if lane is None:
            return
        self._lane_version, self._lane = version, lane
        self._begin_gossip()
        gift = next((gift for gift in reversed(lane.gifts) if gift.giver == lane.index), None)
        if gift is not None and gift != self._sent_gift:
            self._sent_gift = gift
            for peer in self._callable_peers():
                if peer.id == self._takers.get(gift.taker):
                    self._tasks.start(f"give {peer.name} rows", self._call(peer.address, self._news()))

    def _found(self) -> None:
        """Make this node the first assigner, starting from the run's current progress.

        A node that resumed a checkpoint of a data set of the same size knows exactly which positions are trained.
        Otherwise the run's count of trained samples is taken as the first untrained position.
        """
        size, trained = self.restored
        known = size == self._size and self.founder
        self._driver.post(Founded.after(trained) if known else Founded(self._membership.swim.progress.totals().samples))

    @property
    def all_trained(self) -> bool:
        """Whether the nodes have trained all samples up to the run's target, as far as this node knows."""
        return self._protocol is not None and self._limit == self._target() and self._protocol.finished

    @property
    def holds_last_samples(self) -> bool:
        """Whether the loaders of other nodes wait for the run's last samples, which this node's script has drawn."""
        return self._protocol is not None and self._limit is not None and self._protocol.holds_last_samples(self._limit)

    def trained(self) -> tuple[int, Ranges]:
        """Return the number of samples in an epoch, and the positions that the run has trained.

        If they are not known, the number is 0 and the positions are empty.
        """
        if self._protocol is None:
            return self.restored
        return (
            (self._size, self._protocol.all_trained)
            if self._enabled and self._protocol.assignment.term
            else (0, Ranges())
        )

    def _assign(self, protocol: AssignmentProtocol, header: Header, now: float) -> None:
        """Refill the trainer's table of positions, update what follows it, and stop the trainer if all is trained."""
        assigned = header.assigned
        undrawn = self._appended - assigned.drawn - self._released
        ahead = 0 if protocol.resting else self._step_samples * _steps_ahead(header, self._most_steps_ahead(header))
        while undrawn < ahead and len(self._pending) < ENTRIES and protocol.held:
            end = protocol.held.spans[0][0] % self._size + ahead - undrawn
            # Up to the end of a step, or else a peer could get the rest of a batch.
            taken = protocol.draw(ahead - undrawn + -end % protocol.batch, now)
            spans = taken.spans[: ENTRIES - len(self._pending)]
            protocol.returned(taken - Ranges(spans))
            for start, stop in spans:
                assigned.append(start, stop)
                self._pending.append((start, stop))
                self._appended += stop - start
                undrawn += stop - start
        self._driver.carry_out(())  # resets the timer, as drawing may have moved the protocol's deadline
        assigned.reserve = protocol.reserve
        starves = self._limit is not None and not protocol.held
        assigned.untrained = (Ranges.of([(0, self._limit or 0)]) - protocol.all_trained).total if starves else 0
        assigned.supply = Supply.OVER if protocol.finished else Supply.FLOWING
        if protocol.finished:
            header.command = Command.STOP

    def _most_steps_ahead(self, header: Header) -> int:
        """Return a limit for `_steps_ahead`. The first steps say little about the script's speed.

        Near the limit, the table shrinks, so that no node waits for the samples in another one's table.
        """
        made = self._counted // self._step_samples
        if self._limit is None or not self._live:
            return made
        share = (self._limit - header.global_samples) / (1 + len(self._live))
        return min(made, int(AHEAD_PART * share / self._step_samples))

    def _count_trained(self, protocol: AssignmentProtocol, header: Header, now: float) -> None:
        """Count what the trainer has used of the assigned samples, and take back what it has released."""
        released = header.assigned.released - self._released
        used = header.assigned.trained - self._counted
        self._counted, self._released = self._counted + used, self._released + released
        protocol.trained(used, now, header.assigned.trained_early)
        protocol.counted = self._without_repeats().samples
        pop_first(self._pending, used)
        if released:
            protocol.returned(pop_first(self._pending, released))

    def counters(self) -> Totals:
        """Return the steps, samples and extra samples that this node adds to the run's progress.

        They lack what it has trained again after another node had died, as that node has counted it.
        """
        protocol, model_buffer = self._protocol, self._training.model_buffer
        trains = self._training.has_model and not self._left
        if trains and protocol is not None and protocol.assignment.repeats and model_buffer is not None:
            self._count_trained(protocol, model_buffer.header, asyncio.get_running_loop().time())
        return self._without_repeats()

    def _without_repeats(self) -> Totals:
        """Return the same as `counters`, by the repeats that are known so far."""
        repeated = 0 if self._protocol is None else self._protocol.repeated
        own = Totals(*self._training.progress(), self._training.extra_samples())
        return self._own_count.update(own, repeated, was_frozen=self._was_frozen())

    def pulse(self) -> None:
        """Note that the daemon is awake, and complete the counts of dead nodes. Call this about once a second."""
        self._without_repeats()
        if self._protocol is not None:
            # No node trains again what a reservation lists as trained, so those samples would never be counted.
            for node, samples in self._protocol.last_counts(asyncio.get_running_loop().time()).items():
                self._membership.swim.progress.hear_last_count(node, samples)

    def _was_frozen(self) -> bool:
        """Return whether the script has trained beside other nodes without its daemon, since the last call."""
        before, self._awake_at = self._awake_at, asyncio.get_running_loop().time()
        if self._awake_at - before < FROZEN_S or not self._enabled or self._training.model_buffer is None:
            return False
        is_stepping = self._training.model_buffer.header.trainer_state is TrainerState.STEPPING
        return is_stepping and any(peer.phase is Phase.TRAINING for peer in self._membership.peers())

    def script_ended(self) -> None:
        """Take back the samples that an ended script has not used, for a restarted script or for another node."""
        model_buffer = self._training.model_buffer
        if self._protocol is not None and model_buffer is not None:
            now = asyncio.get_running_loop().time()
            self._count_trained(self._protocol, model_buffer.header, now)
            self._protocol.returned(Ranges.of(self._pending))
            # Positions that were trained early may have been assigned meanwhile, and so have just been taken back.
            self._protocol.trained(0, now, model_buffer.header.assigned.trained_early)
        self._pending.clear()
        self._appended = self._counted = self._released = 0
        self._lane, self._lane_version = None, 0
        if model_buffer is not None:
            header = model_buffer.header
            header.assigned.clear()
            header.own_lane.clear()
            header.peer_lane.clear()
            header.same_batches = ""

    def leave(self) -> None:
        """Hand all samples that this node has not trained to another node, and take no more."""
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
        """Handle a peer's call, and return the encoded reply: this node's gossip, and the answer to an ask, if any.

        Raises `WireError` if the message is malformed or belongs to another run.
        """
        news = decode_sample_news(data)
        check_caller_name(news.source.name)
        if news.run_id != self._run_id:
            raise WireError(f"{news.source.name} belongs to run {news.run_id!r}, this node to run {self._run_id!r}")
        answer, self._was_called = None, True
        if self._hear(news) and news.ask is not None:
            assert self._protocol is not None, "else it hears nothing"
            for effect in self._protocol.handle(Asked(news.ask), asyncio.get_running_loop().time()):
                if isinstance(effect, SendAnswer):
                    answer = effect.answer
            self._driver.carry_out(())
            self.follow()  # what was given away must leave the reserve
        return self._news(ask=self._for_callers.get(news.source), answer=answer)

    def _hear(self, news: SampleNews) -> bool:
        """Process a peer's message, except for its ask. Return whether both nodes share a data set of the same size."""
        self._compare(news)
        if news.lane and self._lane and news.lane.count == self._lane.count and self._training.model_buffer is not None:
            table = self._training.model_buffer.header.peer_lane
            table.write(with_earlier_gifts(news.lane, table.read(), self._lane.index))
            self._takers[news.lane.index] = news.source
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
        if (buffer := self._training.model_buffer) and are_same(buffer.header.batch_digests, news.batch_digests):
            buffer.header.same_batches = peer  # the trainer raises the error, as it knows the script's variables
        if order and news.order not in (0, order) and not self.other_order:
            self.other_order = peer
            self._log.warning(
                f"the sampler of {peer} yields another order than that of this node, so an epoch trains some samples "
                "twice and others not at all: use the same data, sampler, seed and batch size on all nodes"
            )
        if not self.other_data and differ(self._data_sums, news.data_sums):
            self.other_data = peer
            self._log.warning(
                f"the training data of {peer} differs from that of this node: at the same index, it has another sample "
                "or another label. So the nodes may learn contradictory labels, or train on each other's validation "
                "samples. Use the same files on all machines, sort lists of files and of classes (sorted(glob(...)), "
                f"sorted(set(labels))), and give each random split a seed. If the difference is intended, give {OPTION}"
            )

    def _digests(self) -> tuple[int, int]:
        """Return the digests of the script's order of samples and of its first batches; 0 means unknown."""
        model_buffer = self._training.model_buffer
        return (
            (0, 0) if model_buffer is None else (model_buffer.header.order_digest, model_buffer.header.batches_digest)
        )

    def compare_data(self, sums: DataSums) -> None:
        """Store the sums over a few samples that the script has read, and begin to compare them with those of peers."""
        self._data_sums = sums
        self._send_for_comparison()

    def _send_for_comparison(self) -> None:
        """Send this node's data sums and digests to a few peers, which reply with their own."""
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
            lane=self._lane,
            batch_digests=self._training.model_buffer.header.batch_digests if self._training.model_buffer else (),
        )
        return encode_sample_news(news)

    def _execute(self, effect: Effect) -> None:
        """Send a message of `_protocol` to a peer. An ask for an outbound-only peer is kept until that peer calls."""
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
            # Repeats beside a running call would queue up at a busy peer, until each of its answers comes too late.
            case SendAsk(_, ask) if to not in self._asked:
                self._asked.add(to)
                self._tasks.start(f"ask {to.name} for samples", self._ask(to, address, self._news(ask=ask)))
            case SendAnswer(_, answer):
                self._tasks.start(f"give {to.name} samples", self._call(address, self._news(answer=answer)))
            case SendGossip(_, gossip):
                self._tasks.start(f"hand samples over to {to.name}", self._call(address, self._news(gossip=gossip)))

    async def _ask(self, peer: NodeId, address: Address, message: bytes) -> None:
        try:
            await self._call(address, message, ASK_TIMEOUT_S)
        finally:
            self._asked.remove(peer)

    async def _call(self, address: Address, message: bytes, timeout_s: float = CALL_TIMEOUT_S) -> None:
        """Send a message, and process the answer."""
        try:
            data = await self._transport.call(address, Method.SHARE, message, timeout_s=timeout_s)
            news = decode_sample_news(data)
        except (TransportError, WireError):
            return  # the protocol repeats an unanswered ask
        if self._hear(news) and news.ask is not None:
            self._driver.post(Asked(news.ask))  # the peer could not call this node, so its ask came with the answer
            self.follow()

    async def _gossip(self) -> None:
        """Exchange gossip with a random peer about every `GOSSIP_S`, for as long as samples are shared."""
        skips = False
        while self._enabled:
            self._follow_members()
            # A peer's call has carried news both ways. Every second round still calls, so that all pairs meet.
            skips, self._was_called = self._was_called and not (skips or self._searches()), False
            if not skips and (peers := self._callable_peers()):
                await self._call(self._rng.choice(peers).address, self._news())
            self._found_if_nobody_does()
            self.follow()
            await asyncio.sleep((SEARCH_S if self._searches() else GOSSIP_S) * self._rng.uniform(0.75, 1.25))

    def _searches(self) -> bool:
        """Return whether the script wants samples, but this node knows of no assigner."""
        return self._protocol is not None and not self._protocol.assignment.term

    def _found_if_nobody_does(self) -> None:
        """Become the assigner if there was none for `FOUND_AFTER_S`, and this is the first sharing node by name."""
        if not self._searches() or asyncio.get_running_loop().time() - self._since < FOUND_AFTER_S:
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
        """Stop sharing samples by speed, and warn with the reason `why`. The trainer then takes an equal part."""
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


def _steps_ahead(header: Header, most: int) -> int:
    """Return for how many steps the trainer is assigned samples in advance. No other node can ask for these samples.

    most: beyond `AHEAD_BATCHES`, the result is at most this number, and only so many steps are measured.
    """
    steps = range(header.step - min(most, header.step, MEASURED_STEPS) + 1, header.step + 1)
    seconds = sum(float(header.step_seconds[step % STEP_SECONDS_ENTRIES]) for step in steps)
    return max(AHEAD_BATCHES, min(most, int(AHEAD_S * len(steps) / seconds) if seconds else 0))


class SeedChoice:
    """Fixes the seed of a new run's order of samples, and shows the run's seed to the trainer.

    The seed is part of the run's state, with which it spreads to other nodes and is stored.
    """

    def __init__(self, run: Run) -> None:
        self._run = run
        self._proposed_at: float | None = None
        """Time at which this node's script first proposed a seed and began to wait; None if it has not."""

    def begin(self, assigned: AssignedTable) -> None:
        """Show the run's seed to a script that is about to train."""
        assigned.run_seed = self._run.state.order_seed

    def follow(self, assigned: AssignedTable, now: float, *, founder: bool) -> None:
        """Show the run's seed to a script that waits for it. If the run has none yet, fix the script's own seed.

        founder: whether this node has started or resumed the run. The founder fixes the seed at once; any other node
            first waits `FOUNDER_S` for the founder's seed.
        """
        if assigned.run_seed != OPEN_SEED:  # a seed that was shown never changes, so that all ranks read the same one
            return
        if self._run.state.order_seed == OPEN_SEED and (proposed := assigned.proposed_seed):
            self._proposed_at = now if self._proposed_at is None else self._proposed_at
            if founder or now - self._proposed_at >= FOUNDER_S:
                self._run.note(replace(self._run.state, order_seed=proposed))
        assigned.run_seed = self._run.state.order_seed
