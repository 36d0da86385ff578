"""Finish a run: wait until all nodes have stopped training and their models agree, then have the model written.

`FinalConsensus` waits for this, and lets the trainer write the model. Averaging cannot make the frozen and constant
tensors agree, because exchanges leave them out. So `FrozenCheck` compares these tensors after the last step, and names
those that differ between nodes.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from adpsgd_node.core.ending.agreement import AgreementProgress
from adpsgd_node.core.membership.member import CONSENSUS_PHASES, HOLDING, Member, MemberState, Phase
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.core.tensor import MISMATCH_ADVICE, FrozenDigests, SampleKind
from adpsgd_node.daemon.config.settings import TargetConfig
from adpsgd_node.daemon.exchange.gossip import GossipDriver
from adpsgd_node.daemon.finishing.final_averaging import FinalAveraging
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.daemon.problem_advice import NOT_FINITE_ADVICE, not_finite_advice
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import DisagreementError, PoisonedError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.text import join_names
from adpsgd_node.wire.trainer import Agreed

NOT_AGREED = frozenset({Phase.TRAINING, Phase.SETTLING})
POLL_INTERVAL_S = 0.5
"""Interval at which to check whether the models are still getting closer."""
FIRST_TOLD_S = 60.0
"""How long a node waits for others that still train before it logs that."""
TOLD_AGAIN_S = 1800.0
"""Interval at which it logs that again."""
BUSY_LIMIT_S = 3600.0
"""Longest time without progress of the run for which a node waits for peers whose scripts are busy, as inside
`node.busy`. A larger `finish_timeout_s` applies instead."""

_AUTO_ADVICE = "make sure that the script does not change frozen tensors, or changes them in the same way on all nodes"


class FinalConsensus:
    """The end of one node's training. `poison` returns the error if its model must not be written, else None."""

    def __init__(
        self,
        swim: Swim,
        gossip: GossipDriver,
        averaging: FinalAveraging,
        target: TargetConfig,
        watch: Watch,
        poison: Callable[[], PoisonedError | None],
        leaving: Callable[[], bool],
        frozen_check: FrozenCheck,
        end_command: Callable[[], str],
    ) -> None:
        """end_command: returns the command that ends the run where it is."""
        self.agreed: Agreed | None = None
        """The result for the trainer; None before the models agree."""
        self._swim = swim
        self._gossip = gossip
        self._averaging = averaging
        self._target = target
        self._watch = watch
        self._poison = poison
        self._leaving = leaving
        self._frozen_check = frozen_check
        self._end_command = end_command
        self._blocked: tuple[str, ...] = ()
        """Neighbors with which this node could not agree, because one side had the other in quarantine."""
        self._log = EventLog("finish")
        self._once = OncePer(TOLD_AGAIN_S)

    async def conclude(self, model_buffer: ModelBuffer, choose: Callable[[bool], Awaitable[str]]) -> Agreed:
        """Wait until the run's models agree, and return the result. Raises `PoisonedError`.

        choose: is told whether the models agree. Returns the file of the run's best model, if that is to be used
        instead, or an empty text.
        """
        agreed = await self._wait_for_agreement(model_buffer)
        bound, members = self._averaging.consensus_bound(), len([*self._gossip.holders()])  # some may soon end
        best = unfetched = ""
        if not self._is_aborted():
            try:
                best = await self._unless_aborted(partial(choose, agreed))
            except DisagreementError as error:
                unfetched = str(error)
        if poisoned := self._poison():
            raise poisoned
        apart = ""
        if not self._leaving():
            apart = (
                self._frozen_check.difference
                or self._no_exchange_error()
                or ("" if agreed else self._distance_error(bound))
                or unfetched
            )
        if apart:  # the script raises it, and the app logs it as its last message
            # The reported distance must not look like agreement if something else differs.
            bound = math.inf if bound <= self._target.tolerance else bound
        elif self._leaving():
            self._log.info(
                "this node was told to stop before the run's final model was ready, so this node writes only a "
                "checkpoint, and no model.safetensors; start this node again to continue from the checkpoint"
            )
            bound, members = math.inf if self._others() else 0.0, 1
        elif agreed and math.isinf(bound):
            self._log.warning(
                "this node could not average its final model with any other node, so this node writes its own model, "
                "which can be used; the models that other nodes write may differ"
            )
        totals, had = self._swim.progress.totals(), self._swim.run.state.had
        names = {member.name for member in self._swim.live() if member.phase in HOLDING}
        self.agreed = Agreed(
            consensus_distance=bound,
            steps_total=totals.steps,
            samples_total=totals.samples,
            members=members,
            apart=apart,
            best="" if apart or self._leaving() else best,
            had=had,
            had_by_members=tuple(span for span in had if span.node in names),
        )
        return self.agreed

    def next_phase(self, phase: Phase) -> Phase:
        """Return SETTLING or AGREED for a node that has stopped training, by how close its neighbors' models are."""
        far, stopped = self._averaging.far_neighbors(), self._gossip.all_stopped()
        self._frozen_check.compare()
        if phase is Phase.SETTLING and stopped and not far and self._frozen_check.is_done:
            return Phase.AGREED
        if phase is Phase.AGREED and (far or not stopped):
            return Phase.SETTLING
        return phase

    def all_finished(self) -> bool:
        """Return whether every live member with the model has written it."""
        return not any(self._gossip.holders(HOLDING - {Phase.FINISHED}))

    def _all_agreed(self) -> bool:
        """Return whether every live member with the model has announced that it agrees with its neighbors."""
        return not any(self._gossip.holders(NOT_AGREED))

    def _agreement_reached(self) -> bool:
        """Return whether all agree. A node in quarantine with all its neighbors waits, as that may end in time."""
        blocked = self._gossip.blocked_neighbors
        if blocked or self._gossip.neighbors:  # if all neighbors are gone, their last state counts
            self._blocked = blocked
        return not blocked and self._all_agreed()

    def _no_exchange_error(self) -> str:
        """Return the error of a node that could average with no neighbor at the end; empty if there is none."""
        if not self._blocked:
            return ""
        return (
            f"the nodes' final models differ: this node could not average its model with {join_names(self._blocked)}, "
            f"because one of these nodes had sent NaN, infinite or far too large parameters; {NOT_FINITE_ADVICE}"
        )

    def _distance_error(self, bound: float) -> str:
        """Return the error of models that differ and came no closer for `--finish-timeout`; empty if they agree."""
        if bound <= self._target.tolerance:
            return ""
        own = self._swim.self_member.id
        waiting = [m.name for m in self._gossip.holders(NOT_AGREED) if m.id != own]
        return (
            "the nodes' final models differ: the relative difference between this node's model and those of others is "
            f"{bound:.3g}, more than --tolerance {self._target.tolerance:g}, and did not shrink for "
            f"{self._target.finish_timeout_s:g} s"
            + (f"; these nodes had not finished: {join_names(waiting)}" if waiting else "")
            + "; to train on until the models agree, start all nodes again with a larger "
            + self._target.flag
        )

    def _others(self) -> bool:
        """Return whether another node has the model."""
        own = self._swim.self_member.id
        return any(m.phase in HOLDING for m in self._swim.live() if m.id != own)

    def _is_aborted(self) -> bool:
        """Return whether waiting is pointless, because this node leaves or its model is not finite."""
        return bool(self._poison()) or self._leaving()

    def _slowed_clock(self) -> Callable[[], float]:
        """Return a clock that starts at 0, and runs as slowly as the timers of membership on a full machine.

        This node may be waiting for a dead one, and must not give up before that is found.
        """
        loop_time = asyncio.get_running_loop().time
        seconds, read_at = 0.0, loop_time()

        def clock() -> float:
            nonlocal seconds, read_at
            now = loop_time()
            seconds, read_at = seconds + (now - read_at) / self._swim.slowness, now
            return seconds

        return clock

    async def _wait_for_agreement(self, model_buffer: ModelBuffer) -> bool:
        """Wait until all nodes have stopped and agree, or waiting is pointless. Returns False after waiting in vain."""
        while not (await self._all_stop() and await self._all_agree(model_buffer)):
            if not await self._suspect_dies():
                return False
        return True

    async def _suspect_dies(self) -> bool:
        """Wait until the suspects that have not agreed are alive or dead; return whether one is dead.

        In a large run, a suspect has longer to refute than `finish_timeout_s`.
        """

        def suspicions() -> set[tuple[NodeId, int]]:
            return {(m.id, m.incarnation) for m in self._gossip.holders(NOT_AGREED) if m.state is MemberState.SUSPECT}

        undecided = suspicions()
        await self._watch.until(lambda: self._is_aborted() or undecided.isdisjoint(suspicions()))
        return not {node for node, _ in undecided} <= {member.id for member in self._swim.live()}

    async def _all_agree(self, model_buffer: ModelBuffer) -> bool:
        """Wait until all models agree, or waiting is pointless (`_is_aborted`).

        Returns False when the models came no closer for `finish_timeout_s`, else True.
        """
        clock, patience_s = self._slowed_clock(), self._target.finish_timeout_s
        approach = AgreementProgress(patience_s, len(model_buffer.layout.chunks), clock())
        while not await self._watch.until(
            lambda: self._is_aborted() or self._agreement_reached(), min(POLL_INTERVAL_S, patience_s)
        ):
            pending = sum(member.phase in NOT_AGREED for member in self._swim.live())
            if not approach.keep_waiting(
                clock(),
                pending=pending,
                late_differences=self._averaging.late_differences,
                measured=self._averaging.measured,
                chunks_averaged=int(model_buffer.version.sum()),
            ):
                return False
        return True

    async def _unless_aborted(self, work: Callable[[], Awaitable[str]]) -> str:
        """Run `work` and return its result; cancel it and return an empty text once this node leaves."""
        working = asyncio.ensure_future(work())
        working.add_done_callback(lambda _: self._watch.notify())
        try:
            await self._watch.until(lambda: working.done() or self._is_aborted())
        finally:
            working.cancel()
            await asyncio.wait({working})
        return "" if working.cancelled() else working.result()  # raises what `work` raised

    async def _all_stop(self) -> bool:
        """Wait until all nodes have stopped training, or waiting is pointless (`_is_aborted`).

        Returns False when the run made no progress and no peer was busy for `finish_timeout_s`, else True. Busy peers
        extend the wait by up to `BUSY_LIMIT_S`.
        """
        clock, patience_s = self._slowed_clock(), self._target.finish_timeout_s
        loop_time = asyncio.get_running_loop().time
        before, progressed_at, since = self._swim.progress.totals(), loop_time(), clock()
        log_at = loop_time() + min(patience_s, FIRST_TOLD_S)
        while not await self._watch.until(lambda: self._is_aborted() or self._gossip.all_stopped(), POLL_INTERVAL_S):
            training = list(self._gossip.holders({Phase.TRAINING}))
            busy = [member for member in training if self._busy_with(member)]
            if (now := self._swim.progress.totals()) != before:
                before, progressed_at, since = now, loop_time(), clock()
            elif loop_time() - progressed_at < BUSY_LIMIT_S and busy:
                since = clock()
            elif clock() - since >= patience_s and not self._awaits_reports(training, progressed_at):
                return False
            if training and loop_time() >= log_at:
                self._log_waiting(training, busy)
        return True

    def _busy_with(self, member: Member) -> str:
        """Return what a peer's script does instead of steps, by the peer's last report; empty if it reports nothing."""
        contact = self._swim.contacts.of(member.id)
        return "" if contact is None or contact.report is None else contact.report.busy

    def _awaits_reports(self, training: Sequence[Member], progressed_at: float) -> bool:
        """Return whether one of these peers has yet to report what it does since the run's last progress.

        In a large run, two nodes may not call each other for longer than `finish_timeout_s`.
        """
        if asyncio.get_running_loop().time() - progressed_at >= BUSY_LIMIT_S:
            return False
        alive = (member for member in training if member.state is MemberState.ALIVE)
        callable_ = (member for member in alive if not (member.outbound_only and self._swim.self_member.outbound_only))
        contacts = (self._swim.contacts.of(member.id) for member in callable_)
        return any(contact is None or contact.at < progressed_at for contact in contacts)

    def _log_waiting(self, training: Sequence[Member], busy: Sequence[Member]) -> None:
        """Log from time to time which nodes this one waits for. busy: those of `training` that make no steps."""
        now, names = asyncio.get_running_loop().time(), [member.name for member in training]
        if len(busy) == len(training):
            if self._once.due("busy", now):
                self._log.notice(
                    "this node has finished its training, and waits for nodes whose scripts are busy: "
                    f"{join_names(names)}",
                    busy_with=self._busy_with(busy[0]),
                    at_most_s=max(BUSY_LIMIT_S, self._target.finish_timeout_s),
                )
        elif self._once.due("waits", now):
            self._log.notice(
                f"this node has finished its training, and waits for nodes that still train: {join_names(names)}. To "
                f"end the run for all nodes now, run {self._end_command()} on the "
                f"machine of {names[0]}"
            )


def poisoned_error(why: str, gain: float) -> PoisonedError:
    """Return the error of a node that has no usable model at the end of the run; see `not_finite_advice` for `gain`."""
    return PoisonedError(
        f"this node's model cannot be used, because {why}; the checkpoints of this node and the models of other nodes "
        f"can still be used. To continue the training, {not_finite_advice(gain)}"
    )


class FrozenCheck:
    """Compares frozen and constant tensors with the other nodes', by the digest that each announces at the end."""

    def __init__(
        self,
        training: TrainerView,
        live: Callable[[], Sequence[Member]],
        peer_offers: PeerOffers,
        tasks: Tasks,
        on_compared: Callable[[], None],
        *,
        auto: bool = False,
    ) -> None:
        """`on_compared` is called when a comparison has ended. auto: whether the node runs with `--auto`."""
        self._advice = _AUTO_ADVICE if auto else MISMATCH_ADVICE
        self.difference = ""
        """Message that names the node and the tensors that differ; empty while all nodes agree."""
        self._training = training
        self._live = live
        self._peer_offers = peer_offers
        self._tasks = tasks
        self._on_compared = on_compared
        self._asking: asyncio.Task[None] | None = None
        """Asks a peer which tensors differ; None: no peer had another digest so far."""
        self._alike: set[bytes] = set()
        """Digests of other nodes that differ from this node's only in precision, or in tensors that may differ."""

    @property
    def is_done(self) -> bool:
        """Whether no comparison is running. Until then this node must not agree, or the peer could end unasked."""
        return self._asking is None or self._asking.done()

    def compare(self) -> None:
        """Compare with all nodes that have stopped. A difference is kept, as the other node may leave at once."""
        ours, model_buffer = self._training.final_digests, self._training.model_buffer
        if ours is None or model_buffer is None or self.difference:
            return
        # Another digest may mean only another precision, and an outbound-only node cannot be asked. It compares its
        # tensors with those of this node by itself, and ends with the error if they differ.
        may_be_rounded = any(sample.kind is not SampleKind.EXACT for sample in ours.samples)
        for member in self._live():
            if member.outbound_only and may_be_rounded:
                continue
            if member.phase in CONSENSUS_PHASES and member.compared not in (b"", ours.digest, *self._alike):
                # names all tensors, in case the peer does not answer
                self.difference = _complaint(member, list(ours.tensors), self._advice)
                self._asking = self._tasks.start("compare", self._name_differences(member, ours, model_buffer))
                return

    async def _name_differences(self, member: Member, ours: FrozenDigests, model_buffer: ModelBuffer) -> None:
        """Ask a peer with another digest which tensors differ, and name these in `difference`; empty it if none do."""
        different = await self._peer_offers.differing_tensors(member, ours, model_buffer.layout, at_end=True)
        if different is not None and different.tensors:
            self.difference = _complaint(member, list(different.tensors), self._advice)
        elif different is not None and member.compared:
            self._alike.add(member.compared)
            self.difference = ""
        asyncio.get_running_loop().call_soon(self._on_compared)  # after this task has ended, which `is_done` checks


def _complaint(member: Member, names: Sequence[str], advice: str) -> str:
    """Return the message that these tensors differ between this node and `member`."""
    return (
        f"the final models of this node and {member.name} differ in tensors that nodes do not average: "
        f"{join_names(names) or 'only one of the two has them'}; {advice}"
    )
