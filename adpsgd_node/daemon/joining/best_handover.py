"""Hand the run's best model from a node that leaves to one that stays, so that the run can still end with it.

    leaving node                          staying node
    Offer(hand_over)  ---------------->   FETCHING, and it starts a task
                      <----------------   Fetch(best), as at the run's end
    Offer(hand_over)  ---------------->   KEPT

The staying node announces its copy as an evaluation of its own, so the nodes choose and fetch that copy like any
other best model.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from adpsgd_node.core.membership.member import HOLDING, Member, Phase
from adpsgd_node.core.run.best import Best, Handover
from adpsgd_node.daemon.joining.best_models import BestModels
from adpsgd_node.daemon.joining.donor import OfferedModel
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import Layout
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names

POLL_S = 0.1
"""Pause before a leaving node asks again whether its peer has the model."""
MAX_SILENT = 2
"""Questions in a row that a peer may leave unanswered before the next peer is asked."""
MAX_PEERS = 16
"""Most peers that a leaving node asks."""


class BestHandover:
    """Both sides of the handover, for one node."""

    def __init__(
        self,
        models: BestModels,
        offers: PeerOffers,
        peers: Callable[[], Sequence[Member]],
        offered: Callable[[], OfferedModel],
        tasks: Tasks,
    ) -> None:
        """peers: returns the other live members. offered: returns this node's phase and model."""
        self.is_giving = False
        """Whether a peer may be about to fetch the model from this node."""
        self.on_giving: Callable[[], None] = lambda: None
        """Called when `is_giving` has become true."""
        self._models, self._offers, self._peers, self._offered, self._tasks = models, offers, peers, offered, tasks
        self._given: Best | None = None
        """The evaluation for which the handover is over, with or without success."""
        self._is_taking = False
        self._failed: tuple[NodeId, Best, str] | None = None
        """The last handover to this node that has failed, with the reason, until its node has asked again."""
        self._log = EventLog("best")

    # The leaving node

    async def give(self) -> None:
        """Hand this node's best model to a peer, unless a staying node has one as good. Warn if no peer takes it."""
        model_buffer, best = self._offered().model_buffer, await self._models.only_here()
        if model_buffer is None or best is None or best == self._given:
            return
        staying = {peer.id for peer in self._peers() if peer.phase is not Phase.DRAINING}
        holders = sorted((peer for peer in self._peers() if peer.phase in HOLDING), key=lambda peer: peer.outbound_only)
        failures: list[str] = []
        self.is_giving = True
        self.on_giving()
        try:
            for peer in holders[:MAX_PEERS]:
                failure = await self._give_to(peer, best, model_buffer.layout)
                if failure is None:
                    staying.discard(peer.id)
                elif failure:
                    failures.append(failure)
                else:
                    self._given = best
                    self._log.info(f"{peer.name} has this node's best model or a better one, so the run keeps it")
                    return
        finally:
            self.is_giving = False
        if await self._models.only_here() != best:  # a later evaluation was better, and may have replaced the file
            return
        self._given, path = best, self._models.path_of(best)
        if not staying:  # the whole run stops, and continues with this node's files
            self._log.info(f"no other node stays in the run, so this node's best model is only in {path}")
            return
        why = join_names(failures) or "no other node has begun to train"
        self._log.warning(
            f"no other node can take the run's best model ({why}), so that model is only in {path}. Start this node "
            "again before the run ends, or copy that file: the run will otherwise end with a worse model"
        )

    async def _give_to(self, peer: Member, best: Best, layout: Layout) -> str | None:
        """Ask a peer until it has the model. Return an empty text then, None if it leaves too, or else what failed."""
        silent = 0
        while silent < MAX_SILENT:
            response = await self._offers.hand_over(peer, layout, best)
            if response is None:
                if all(other.id != peer.id for other in self._peers()):
                    return None
                silent += 1
            elif response.phase is Phase.DRAINING:
                return None
            elif response.handover is Handover.KEPT:
                return ""
            elif response.refusal is not None:
                return f"{peer.name}: {response.refusal.detail}"
            elif response.handover is Handover.FETCHING:
                silent = 0
            else:
                silent += 1
            await asyncio.sleep(POLL_S)
        return f"{peer.name} does not answer"

    # The staying node

    async def take(self, source: NodeId, best: Best) -> tuple[Handover, str]:
        """Begin to fetch a leaving node's model, without waiting for it. Return the answer, and why it has failed."""
        kept, offered = await self._models.kept(), self._offered()
        giver = next((peer for peer in self._peers() if peer.id == source), None)
        if offered.phase not in HOLDING or offered.model_buffer is None:
            return Handover.FAILED, "it does not train"
        if any(own.is_as_good_as(best) for own in kept):
            return Handover.KEPT, ""
        if giver is None:
            return Handover.FAILED, f"it does not know {source.name} as a running node"
        if self._failed is not None and self._failed[:2] == (source, best):
            why, self._failed = self._failed[2], None
            return Handover.FAILED, why
        if not self._is_taking:
            self._is_taking = True
            self._tasks.start(f"copy the best model of {source.name}", self._copy(giver, best, offered))
        return Handover.FETCHING, ""

    async def _copy(self, giver: Member, best: Best, offered: OfferedModel) -> None:
        assert offered.model_buffer is not None, "see `take`"
        try:
            failure = await self._models.take_over(giver, best, offered.model_buffer, offered.frozen)
        finally:
            self._is_taking = False
        if failure:
            self._failed = giver.id, best, failure
            self._log.info(f"this node could not copy the best model of {giver.name}, which leaves: {failure}")
        else:
            self._log.info(f"this node keeps the best model of {giver.name}, which leaves", score=best.score)
