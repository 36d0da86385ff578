"""Find the parameters with which a node begins to train: a peer's model, the newest checkpoint, or the script's own.

`core.joining.adoption` decides where the parameters come from, or that the node must wait for another one. This module
asks the peers what they have (their *offers*), and carries out the decision. A peer that sends its model is a *donor*.

An *outbound-only* member accepts no connections, and can be called only through another node, a *relay*. Such members
are asked last, and only if no other member can send the model.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

from adpsgd_node.checkpoint.store import Checkpoint
from adpsgd_node.core.joining.adoption import (
    STARTING,
    Adopt,
    Asker,
    ModelMissing,
    Offer,
    RunProgress,
    StartRun,
    Wait,
    decide,
)
from adpsgd_node.core.membership.member import HOLDING, Member, Phase
from adpsgd_node.core.relay import lacks_callable_holders
from adpsgd_node.core.run.progress import ProgressCounter
from adpsgd_node.core.run.run_state import NOTHING_KEPT, Finish, NewestCheckpoint
from adpsgd_node.daemon.checkpoint.restore import Restorer
from adpsgd_node.daemon.joining.fetch import Fetcher
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.errors import ModelMissingError, TransportError, WireError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.resume.saves import Save
from adpsgd_node.telemetry.log import EventLog, OncePer, RetryLog
from adpsgd_node.text import join_names

FIRST_PAUSE_S = 0.1
"""Pause before the peers are asked again. It doubles each time that copying the model fails."""
LARGEST_PAUSE_S = 5.0
"""Longest pause before the peers are asked again."""
LOG_AGAIN_S = 30.0
GREET_AGAIN_S = 3.0
"""Shortest time between two attempts to call the missing members that this node's checkpoint names."""
MAX_REPEATED_ASKS = 5
"""Most times in a row that the peers are asked again because another node has begun to search for a model meanwhile."""
MAX_GREETED = 16
"""Most members named in this node's checkpoint that are called at one time."""
MAX_ASKED_THROUGH_RELAYS = 8
"""Most outbound-only members that are asked for the model at one time."""
RELAY_PATIENCE_S = 60.0
"""How long an outbound-only member may take to answer through a relay. After that, this node decides without its
offer."""
OUTBOUND_PATIENCE = 2.0
"""Factor on the wait for missing members with `--membership wan`, if an outbound-only member that the checkpoint names
is among them. This node cannot call that member, and the member may call only every 30 s."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a node's first parameters came from: a peer, its own checkpoint, or, if both are None, its script."""

    donor: NodeId | None = None
    checkpoint: Checkpoint | None = None
    save: Save | None = None
    """The script's own checkpoint of this run, if the script's parameters come from there."""

    @property
    def replaces_parameters(self) -> bool:
        return self.donor is not None or self.checkpoint is not None


def restore_counters(origin: Origin, progress: ProgressCounter, newest: Checkpoint | None) -> None:
    """Log where the first parameters come from, and restore the run's counters if they come from a checkpoint.

    `newest` is this node's newest checkpoint, whether or not the node begins with it. If that checkpoint has seen more
    samples than the model that the node begins with, a warning tells the user where the older model is.
    """
    log = EventLog("adopt")
    if origin.checkpoint is not None:
        manifest = origin.checkpoint.manifest
        progress.hear(manifest.progress)
        counted = {"samples": manifest.run_samples, "steps": manifest.run_steps}
        log.info(
            "no running node can send a newer model of the run, so this node is resuming from a checkpoint",
            path=origin.checkpoint.path,
            **counted,
        )
        return
    if origin.save is not None:
        log.notice(
            "the script's own checkpoint is newer than those of the nodes, so the run is resuming from it",
            samples=origin.save.samples,
            steps=origin.save.steps,
        )
        return
    if origin.donor is not None:
        log.info(
            "this node has copied the run's model: starting from the parameters of another node", donor=origin.donor
        )
    else:
        log.info("no running node has a model of this run yet: starting from this script's initial parameters")
    here = progress.totals().samples
    if newest is not None and newest.manifest.run_samples > here:
        there = newest.manifest.run_samples
        log.warning(
            "the run was started again while this node was off. This node trains on with the other nodes' model, "
            f"which has seen {here} samples, and not from its own checkpoint, which has seen {there} samples. Nothing "
            "is deleted: model.safetensors in this checkpoint still has the older model",
            path=newest.path,
            checkpoint_samples=there,
            run_samples=here,
        )


@dataclass(frozen=True, slots=True)
class TrainedElsewhere:
    """What other nodes have trained and saved of the run, as far as this node knows."""

    samples: int
    """Samples of the run that other nodes have trained."""
    newest_checkpoint: NewestCheckpoint = NOTHING_KEPT
    """The newest checkpoint that any node has announced."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Adopter:
    """Finds a node's first parameters. The fields are the parts of the node that the search uses."""

    identity: NodeId
    outbound_only: bool
    peers: Callable[[], Sequence[Member]]
    """Returns the live members except this node."""
    trained_elsewhere: Callable[[], TrainedElsewhere]
    move_old_files_aside: Callable[[], Awaitable[None]]
    """Moves this node's checkpoints and results to another folder if the run was reset after they were written."""
    greet: Callable[[Address], Awaitable[None]]
    """Starts a membership call to the node at an address, so that both nodes learn what the other knows. The returned
    awaitable completes when the call ends, and need not be awaited."""
    peer_offers: PeerOffers
    fetcher: Fetcher
    restorer: Restorer
    samples_of: Callable[[NodeId], int]
    """Returns how many samples a node has trained since its start, as far as this node knows."""
    cold_start_timeout_s: float
    """How long to wait for absent nodes that may have the model or a newer checkpoint."""
    rare_calls: bool
    """Whether a node that has lost contact with the run calls its members only every 30 s (`--membership wan`)."""
    rng: random.Random
    on_wait: Callable[[str], None] = lambda _: None
    """Called after each decision with a text that says whom this node waits for and why; empty if it does not wait."""
    wait_for_nodes: int = 1
    """How many nodes, with this one, must be ready to train before a new run starts."""
    finish: Callable[[], Finish | None] = lambda: None
    """Returns the run's finish if this node has heard of it, and nothing is left to train."""

    async def find_initial_parameters(self, model_buffer: ModelBuffer) -> Origin:
        """Put this node's first parameters into `model_buffer.live`, and return where they come from.

        An `Origin` with neither donor nor checkpoint means that the script's own parameters are kept. The call waits
        while another node is starting the run, and while a live peer that may have the model does not answer: the
        membership protocol finds out whether that peer is dead. Nothing else may write to `live` until the call
        returns.

        Raises `SchemaMismatchError` or `RunMismatchError` if the run trains another model, and `ModelMissingError` if
        the run was trained before and no live node has its model.
        """
        search = _Search(self, model_buffer)
        while (origin := await search.round()) is None:
            pass
        return origin


class _Search:
    """One node's search for its first parameters, with the state that is kept from one round to the next."""

    def __init__(self, adopter: Adopter, model_buffer: ModelBuffer) -> None:
        self._adopter = adopter
        self._model_buffer = model_buffer
        self._own_values: dict[int, Vector] = {}
        """The script's initial values of each chunk of `live` that a fetch or a checkpoint has overwritten."""
        self._loop = asyncio.get_running_loop()
        self._waits_since = self._loop.time()
        """When the wait for absent nodes began: with the search, or when a live peer last had the model. To copy a
        model can take longer than that wait, and a donor that is lost meanwhile must still get its time to return."""
        self._outbound_only: tuple[Checkpoint | None, tuple[str, ...]] = (None, ())
        """The checkpoint that was last examined, and the outbound-only members that it names: a cache for `_asker`."""
        self._pause_s = FIRST_PAUSE_S
        self._loaded: Checkpoint | None = None
        """The checkpoint whose parameters are in `live`; None if `live` holds anything else."""
        self._log = EventLog("adopt")
        self._repeated_asks = 0
        """How many times in a row `_must_ask_again` has returned True."""
        self._once = OncePer(LOG_AGAIN_S)
        self._copies = RetryLog(self._log, LOG_AGAIN_S)
        self._greeted = OncePer(GREET_AGAIN_S)
        self._first_asked: dict[NodeId, float] = {}
        """When each outbound-only member that has the model was first asked for it."""
        self._first_asked_for_checkpoint: dict[NodeId, float] = {}
        """When each outbound-only member without the model was first asked how new its checkpoint is."""
        self._behind: set[NodeId] = set()
        """Outbound-only members whose model has seen fewer samples than the newest checkpoint."""
        self._failed_copies = Counter[NodeId]()
        """How often the model could not be copied from each outbound-only member."""

    async def round(self) -> Origin | None:
        """Ask the peers for offers, and act on them. Return the parameters' origin, or None for another round."""
        await self._adopter.move_old_files_aside()
        members = self._adopter.peers()
        reachable = [member for member in members if not member.outbound_only]
        self._adopter.peer_offers.joining_nodes()  # forget earlier askers: the answers will show their state
        offers, silent = await self._adopter.peer_offers.ask(reachable, self._model_buffer.layout)
        checkpoint = self._adopter.restorer.newest(self._model_buffer.layout.schema)
        of_script = self._adopter.restorer.of_script
        standing = of_script.newest(checkpoint)
        may_hold = any(member.phase in HOLDING for member in reachable if member.id in silent)
        if may_hold:
            self._waits_since = self._loop.time()
        ahead = False
        # Turn to outbound-only members only if no member that can be called offers the model, or may still do so.
        if lacks_callable_holders(members) and not may_hold and not any(offer.can_send for offer in offers):
            known = [offer.checkpoint for offer in offers if offer.phase in (Phase.INITIALIZING, Phase.JOINING)]
            if not self._adopter.outbound_only:  # an outbound-only node prefers any live model to its checkpoint
                known.append(standing)
            newest = max((each.samples for each in known if each is not None), default=0)
            more, unanswered = await self._ask_through_relays(members, newest)
            if (to_beat := self._samples_to_beat(offers, standing)) is not None:
                ahead = standing is not None and standing.samples > to_beat
                newer, undecided = await self._ask_for_newer_checkpoints(members, to_beat)
                more, unanswered = [*more, *newer], [*unanswered, *undecided]
            offers, silent = [*offers, *more], [*silent, *unanswered]
        own = replace(self._asker(checkpoint, members), ahead=ahead)
        decision = decide(own, offers, silent, self._adopter.rng)
        if decision == StartRun(from_checkpoint=False) and (lacking := self._lacking_nodes(members)):
            decision = Wait(f"{lacking} more {'node' if lacking == 1 else 'nodes'}", "--wait-for-nodes is given")
        self._adopter.on_wait(f"{decision.whom}: {decision.why}" if isinstance(decision, Wait) else "")
        if isinstance(decision, StartRun) and self._must_ask_again(offers, reachable):
            return None
        match decision:
            case StartRun(from_checkpoint=False):
                self._adopter.restorer.check_model(self._model_buffer.layout)
                self._restore_own_values()  # a failed fetch or load may have changed them
                return Origin()
            case StartRun() if (save := of_script.beyond(checkpoint)) is not None:
                self._restore_own_values()
                self._warn_of_others(own, members)
                if not of_script.has_saved_weights:
                    self._log.warning(
                        "the script has loaded the run's newest optimizer state, but other weights than it had then, "
                        "and these become the run's model. That is right if it resumes from a moving average. "
                        "Otherwise stop this node before its next checkpoint, and correct the script's files"
                    )
                return Origin(save=save)
            case StartRun():
                assert checkpoint is not None, "only a node with a checkpoint can begin from one"
                if self._loaded is checkpoint:
                    self._warn_of_others(own, members)
                    return Origin(checkpoint=checkpoint)
                # Ask once more after reading it: that took time, and another node may have begun the run meanwhile.
                self._restore_own_values()  # for frozen parameters that the checkpoint lacks
                for chunk in range(len(self._model_buffer.layout.chunks)):
                    self._keep_own_values(chunk)
                self._loaded = checkpoint if await self._adopter.restorer.load(checkpoint, self._model_buffer) else None
                return None
            case ModelMissing():
                raise self._model_missing_error(members)
            case Wait(whom, why):
                if self._once.due(whom, self._loop.time()):
                    self._log.info(f"waiting for {whom} before this node can start to train", whom=whom, why=why)
                if checkpoint is not None and own.missing and own.patient:
                    self._greet(checkpoint, own.missing)
            case Adopt(donors):
                chosen = [member for node in donors for member in members if member.id == node]
                if chosen[0].outbound_only:  # such members may have trained apart for long, so do not mix their models
                    chosen = [self._most_trained(chosen, checkpoint)]
                donor = await self._fetch(chosen)
                if donor is not None:
                    return Origin(donor=donor)
                self._waits_since = self._loop.time()
        await asyncio.sleep(self._pause_s * self._adopter.rng.uniform(0.5, 1.0))  # random: nodes should not ask at once
        return None

    def _keep_own_values(self, chunk: int) -> None:
        if chunk not in self._own_values:
            self._own_values[chunk] = self._model_buffer.live_chunk(chunk).copy()

    def _restore_own_values(self) -> None:
        for chunk, values in self._own_values.items():
            self._model_buffer.live_chunk(chunk)[:] = values

    async def _ask_through_relays(self, members: Sequence[Member], newest: int) -> tuple[list[Offer], list[NodeId]]:
        """Ask outbound-only members for the model; return their offers, and the silent members still worth waiting for.

        These members wait at a relay for such calls while fewer than two members that can be called have the model.
        While no such member was there, they may have trained on from an old checkpoint. So an offer is left out if its
        model has seen fewer samples than `newest`, the samples in the newest checkpoint from which a node may start.
        """
        now = self._loop.time()
        holders = [m for m in members if m.outbound_only and m.phase in HOLDING]
        self._first_asked = {member.id: self._first_asked.get(member.id, now) for member in holders}
        asked = self._adopter.rng.sample(holders, min(MAX_ASKED_THROUGH_RELAYS, len(holders)))
        offers, silent = await self._adopter.peer_offers.ask(asked, self._model_buffer.layout)
        self._behind.difference_update(member.id for member in asked)
        self._behind.update(offer.node for offer in offers if offer.has_model and offer.trained_samples < newest)
        offers = [offer for offer in offers if offer.node not in self._behind]
        now = self._loop.time()
        return offers, [node for node in silent if now < self._first_asked[node] + RELAY_PATIENCE_S]

    def _lacking_nodes(self, members: Sequence[Member]) -> int:
        """Return how many more scripts must be ready before a new run starts."""
        ready = 1 + sum(member.phase is Phase.INITIALIZING or member.phase in HOLDING for member in members)
        return max(0, self._adopter.wait_for_nodes - ready)

    def _samples_to_beat(self, offers: Sequence[Offer], checkpoint: RunProgress | None) -> int | None:
        """Return the samples that an outbound-only node's checkpoint must exceed for that node to start the run.

        These are the samples in the newest checkpoint of the nodes that can be called. Returns None if no newer
        checkpoint was announced. `offers` are the answers of these nodes, and `checkpoint` is this node's own.
        """
        known = [offer.checkpoint.samples for offer in offers if offer.checkpoint is not None]
        if checkpoint is not None and not self._adopter.outbound_only:
            known.append(checkpoint.samples)
        samples = max(known, default=0)
        announced = self._adopter.trained_elsewhere().newest_checkpoint.samples
        return samples if announced > samples else None

    async def _ask_for_newer_checkpoints(
        self, members: Sequence[Member], to_beat: int
    ) -> tuple[list[Offer], list[NodeId]]:
        """Ask the outbound-only members that are starting too for their checkpoints.

        Returns the offers with more than `to_beat` samples, and the silent members that are still worth waiting for.
        """
        starting = [m for m in members if m.outbound_only and m.phase in STARTING]
        first_asked, now = self._first_asked_for_checkpoint, self._loop.time()
        first_asked = self._first_asked_for_checkpoint = {m.id: first_asked.get(m.id, now) for m in starting}
        offers, silent = await self._adopter.peer_offers.ask(starting, self._model_buffer.layout)
        # A member may have started the run since its phase was last heard. It then offers a model, not a checkpoint.
        newer = [one for one in offers if (one.checkpoint.samples if one.checkpoint else one.trained_samples) > to_beat]
        return newer, [node for node in silent if self._loop.time() < first_asked[node] + RELAY_PATIENCE_S]

    def _most_trained(self, members: Sequence[Member], checkpoint: Checkpoint | None) -> Member:
        """Choose the member that has trained most since `checkpoint`, among those with the fewest failed copies."""
        before = {} if checkpoint is None else {entry.node: entry.samples for entry in checkpoint.manifest.progress}

        def rank(member: Member) -> tuple[int, int]:
            trained = self._adopter.samples_of(member.id) - before.get(member.id, 0)
            return -self._failed_copies[member.id], trained

        return max(members, key=rank)

    def _warn_of_others(self, own: Asker, members: Sequence[Member]) -> None:
        """Warn of nodes that may have trained more than the checkpoint from which this node resumes."""
        self._warn_of_other_model(own)
        if own.missing and not members and self._adopter.finish() is None:
            self._warn_of_absent(own.missing)

    def _warn_of_other_model(self, own: Asker) -> None:
        """Log why this node starts from its checkpoint although live members have the model."""
        if not own.out_of_reach:
            return
        behind = sorted(member.name for member in own.out_of_reach if member.id in self._behind)
        silent = sorted({member.name for member in own.out_of_reach} - set(behind))
        reasons = []
        if behind:
            reasons.append(f"the model of {join_names(behind)} has seen fewer samples")
        if silent:
            reasons.append(f"this node cannot reach {join_names(silent)} (--outbound-only)")
        self._log.warning(
            f"this node starts from its own checkpoint, although other nodes have the run's model: {'; '.join(reasons)}"
            ". The next exchanges average both models, which may lose part of the training"
        )

    def _warn_of_absent(self, missing: Sequence[str]) -> None:
        """Warn that this node trains on alone. Nodes end with their run, so finished ones look like stopped ones."""
        self._log.warning(
            f"none of the run's other nodes answers ({join_names(sorted(missing))}), so this node continues alone from "
            "its own checkpoint. They may have finished the run meanwhile: if `adpsgd-node runs` says so on their "
            "machines, the final model is there, and you can stop this node. Otherwise start them again"
        )

    def _model_missing_error(self, members: Sequence[Member]) -> ModelMissingError:
        kept = self._adopter.trained_elsewhere().newest_checkpoint
        asked = f" (this node asked {', '.join(sorted(member.name for member in members))})" if members else ""
        if (finish := self._adopter.finish()) is not None:
            what = (
                f"the run is finished, but this node lacks its final model, and no running node has it{asked}. Start "
                f"{finish.node}, which has the model in its output folder, with --stay, and then start this node "
                "again; or copy the model's file from there"
            )
        else:
            what = (
                "this node cannot start: no running node has the run's model, which was trained on at least "
                f"{kept.samples} samples{asked}. Start {kept.node}, which has the model in its output folder, and then "
                f"start this node again. If {kept.node} has finished the run meanwhile, that folder has the final "
                "model, and nothing is left to train"
            )
        return ModelMissingError(
            f"{what}. To train from scratch instead, stop all nodes, run `adpsgd-node runs reset "
            f"{self._adopter.peer_offers.run_id}` on one machine, which deletes nothing, and start all nodes again"
        )

    def _must_ask_again(self, offers: Sequence[Offer], asked: Sequence[Member]) -> bool:
        """Return whether to ask all peers again before this node starts the run, so that only one node starts it.

        A peer that was not searching for a model when it answered may have asked for offers in the meantime. It then
        saw that this node had not started the run, and may decide to start the run itself. After `MAX_REPEATED_ASKS`
        repetitions in a row, which this method counts, it returns False all the same.
        """
        known = {offer.node for offer in offers if offer.phase is Phase.INITIALIZING}
        newly_looking = self._adopter.peer_offers.joining_nodes() & {member.id for member in asked} - known
        ask_again = bool(newly_looking) and self._repeated_asks < MAX_REPEATED_ASKS
        self._repeated_asks = self._repeated_asks + 1 if ask_again else 0
        return ask_again

    def _asker(self, checkpoint: Checkpoint | None, members: Sequence[Member]) -> Asker:
        """Describe this node for `decide`: its checkpoint, the missing members, and whether there is time to wait."""
        here = {self._adopter.identity.name, *(member.name for member in members)}
        hints = () if checkpoint is None else checkpoint.manifest.members
        if checkpoint is not self._outbound_only[0]:
            names = () if checkpoint is None else self._adopter.restorer.outbound_only_members(checkpoint)
            self._outbound_only = checkpoint, names
        callers = [name for name in self._outbound_only[1] if name not in here]
        patience_s = self._adopter.cold_start_timeout_s * (
            OUTBOUND_PATIENCE if callers and self._adopter.rare_calls else 1.0
        )
        elsewhere = self._adopter.trained_elsewhere()
        return Asker(
            node=self._adopter.identity,
            checkpoint=self._adopter.restorer.of_script.newest(checkpoint),
            missing=(*(hint.name for hint in hints if hint.name not in here), *callers),
            patient=self._loop.time() < self._waits_since + patience_s,
            outbound_only=self._adopter.outbound_only,
            out_of_reach=tuple(m for m in members if m.outbound_only and m.phase in HOLDING),
            samples_elsewhere=elsewhere.samples,
            # A checkpoint of another model is no reason to wait: it is reported as an error.
            run_has_checkpoint=elsewhere.newest_checkpoint.samples > 0 and self._adopter.restorer.newest(None) is None,
        )

    def _greet(self, checkpoint: Checkpoint, missing: Sequence[str]) -> None:
        """Call some missing members at their last addresses: they may be alive although no seed leads to them."""
        if not self._greeted.due("missing", self._loop.time()):
            return
        hints = [hint for hint in checkpoint.manifest.members if hint.name in missing]
        for hint in self._adopter.rng.sample(hints, min(MAX_GREETED, len(hints))):
            self._adopter.greet(hint.address)

    async def _fetch(self, donors: Sequence[Member]) -> NodeId | None:
        """Copy the model from the donors; return the donor that sent most of it, or None if the copy failed."""
        self._loaded = None
        try:
            donor = await self._adopter.fetcher.fetch(donors, self._model_buffer, keep=self._keep_own_values)
        except (TransportError, WireError, TimeoutError) as error:
            self._copies.failed(
                self._loop.time(),
                "could not copy the run's model from any node; this node tries again until it has the model",
                cause=error,
            )
            self._failed_copies.update(member.id for member in donors if member.outbound_only)
            self._pause_s = min(LARGEST_PAUSE_S, 2 * self._pause_s)
            return None
        # Call the donor for its counters of the run: they belong to its model, and gossip alone would bring them late.
        source = next(member for member in donors if member.id == donor)
        if not source.outbound_only:  # an outbound-only donor calls this node anyway
            await self._adopter.greet(source.address)
        return donor
