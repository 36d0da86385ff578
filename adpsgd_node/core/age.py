"""Find peers whose models are stale: they were away for much of the run, and hardly trained meanwhile.

Membership says who is away, so a node that is only slow is never stale. The others judge, as a node that wakes up does
not know what it has missed. A stale node must copy a model before it exchanges again.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from adpsgd_node.core.membership.member import HOLDING, Member, MemberState, Phase
from adpsgd_node.core.run.progress import MAX_PROGRESS_ENTRIES, ProgressCounter, ProgressEntry
from adpsgd_node.ids import NodeId

AWAY_S = 3.0
"""A shorter absence does not count: a busy machine is suspected now and then."""
MIN_MISSED_FRACTION = 0.05
"""Part of the training so far that a stale model has missed."""
MAX_TRAINED_FRACTION = 0.1
"""Part of an average node's samples that a stale node has trained at most while it was away."""
MAX_PASSED_ON = 64
"""Most stale peers that a node names when it sends its model."""


@dataclass(frozen=True, slots=True)
class Staleness:
    """When a peer's model is stale. Only the peer knows both numbers exactly, so it is sent with an exchange."""

    copied_before: int = 0
    """It has last copied a model before the run had so many samples,"""
    trained_below: int = 0
    """and its own boot has trained fewer than so many."""

    def holds(self, copied: int, trained: int) -> bool:
        return copied < self.copied_before and trained < self.trained_below


FRESH = Staleness()
StalePeers = tuple[tuple[NodeId, Staleness, bool], ...]
"""True: the peer is still away, and the numbers are the run's samples and its own when it went."""


@dataclass(slots=True)
class _Absence:
    since: float
    seen: int
    """`Ages.seen` when the peer went away."""
    trained: int
    """The peer's samples then."""
    verdict: Staleness | None = None
    """None: it is still away."""


class Ages:
    """What one node's model has seen of the run, and what those of its peers have missed."""

    def __init__(self, own: NodeId, progress: ProgressCounter) -> None:
        self.copied = 0
        """The run's samples when this node last got its model, plus 1; 0: it has none."""
        self._own = own
        self._progress = progress
        self._from_others = 0
        """Samples of other nodes up to the last exchange or copy."""
        self._training = 1
        """Nodes that train and answer, without the peer that changed last."""
        self._absences: dict[str, tuple[NodeId, _Absence]] = {}
        """By name, so that there is one at most for each member."""

    @property
    def seen(self) -> int:
        """Samples of the run that this node's model has learned from."""
        return self._from_others + self._progress.of(self._own).samples

    def exchanged(self) -> None:
        """Note that this node has averaged its model with another."""
        self._from_others = self._progress.counted().samples - self._progress.of(self._own).samples

    def took_model(self) -> None:
        """Note that this node has got the run's model."""
        self.exchanged()
        self.copied = self.seen + 1

    def stale_peers(self, now: float) -> StalePeers:
        """Return the peers that are away or stale, for a node that copies this one's model; the latest first."""
        found = (
            (node, self.of(node, now) if one.verdict else Staleness(one.seen, one.trained), not one.verdict)
            for node, one in reversed(self._absences.values())
            if now - one.since >= AWAY_S
        )
        return tuple((node, numbers, away) for node, numbers, away in found if away or numbers != FRESH)[:MAX_PASSED_ON]

    def inherit(self, stale: StalePeers) -> None:
        """Adopt what a donor knows: this node was not there, or asleep too, when these peers went away.

        Call `note_members` afterwards.
        """
        for node, numbers, away in stale:
            self._note(
                node, _Absence(-math.inf, numbers.copied_before, numbers.trained_below, None if away else numbers)
            )

    def resumed(self, entries: Iterable[ProgressEntry], present: Collection[str]) -> None:
        """Note that this node begins from a checkpoint, so that all boots which that counts are away.

        present: the members when it was written. The others count as having missed half of the run. Call
        `note_members` afterwards.
        """
        for entry in sorted(entries, key=lambda entry: entry.node):
            seen = self.seen if entry.node.name in present else self.seen // 2
            self._note(entry.node, _Absence(-math.inf, seen, entry.samples))

    def member_changed(self, member: Member, live: Iterable[Member], now: float) -> None:
        """Note that a peer goes away or returns. live: all live members, this node included."""
        if member.id == self._own:
            return
        self._training = sum(one.phase is Phase.TRAINING and one.id != member.id for one in live)
        absence = self._absence(member.id)
        if member.state in (MemberState.SUSPECT, MemberState.DEAD) and member.phase in HOLDING:
            absence = absence or _Absence(now, self.seen, self._progress.of(member.id).samples)
            absence.verdict, self._absences[member.name] = None, (member.id, absence)
        elif absence is not None and member.state is MemberState.ALIVE:
            absence.verdict = self.of(member.id, now)
            if absence.verdict == FRESH:
                del self._absences[member.name]
        else:
            self._absences.pop(member.name, None)

    def note_members(self, live: Collection[Member], now: float) -> None:
        """Note which members are there, after this node has got a model and what came with it."""
        for member in live:
            self.member_changed(member, live, now)

    def of(self, peer: NodeId, now: float) -> Staleness:
        """Return when a peer's model is stale."""
        if (absence := self._absence(peer)) is None:
            return FRESH
        missed = self.seen - absence.seen
        verdict = absence.verdict
        if verdict is None:
            if now - absence.since < AWAY_S or missed <= MIN_MISSED_FRACTION * self.seen:
                return FRESH
            hardly = int(MAX_TRAINED_FRACTION * missed / max(1, self._training))
            verdict = Staleness(absence.seen + missed // 2 + 1, absence.trained + hardly + 1)
        return verdict if self._progress.of(peer).samples < verdict.trained_below else FRESH

    def refuses(self, peer: NodeId, copied: int, now: float) -> bool:
        """Return whether a peer that begins an exchange is stale. It stays so, however much it trains, until it copies.

        copied: the peer's `Ages.copied`.
        """
        staleness, absence = self.of(peer, now), self._absence(peer)
        if absence is None or not staleness.holds(copied, self._progress.of(peer).samples):
            return False
        absence.verdict = Staleness(staleness.copied_before, 1 << 62)
        return True

    def is_stale(self, staleness: Staleness) -> bool:
        """Return whether this node's model is stale by a peer's verdict."""
        return staleness.holds(self.copied, self._progress.of(self._own).samples)

    def _note(self, node: NodeId, absence: _Absence) -> None:
        if node.name != self._own.name and len(self._absences) < MAX_PROGRESS_ENTRIES:
            self._absences[node.name] = node, absence

    def _absence(self, peer: NodeId) -> _Absence | None:
        node, absence = self._absences.get(peer.name, (None, None))
        return absence if node == peer else None
