"""Keep bad parameters from spreading: check what peers send, pause exchanges with offenders, and notice when peers do
the same with this node.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from adpsgd_node.core.exchange.chunk_check import ChunkCheck, ChunkShape, Guard
from adpsgd_node.core.exchange.frame import DeclineReason, Outcome, Role
from adpsgd_node.core.exchange.pieces import Span
from adpsgd_node.core.exchange.quarantine import (
    MAX_OFFENDERS,
    Offence,
    Quarantine,
    QuarantineStart,
    Refusals,
    accusation,
)
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import Layout
from adpsgd_node.recent import RecentDict

MAX_PARDONS = 3
"""Most times that the quarantine of one boot ends early, because that peer claims to have replaced its model."""


class ChunkChecks:
    """One node's checks of received chunks, and the peers with which exchanges are paused, by either side."""

    def __init__(self, clip: float, on_quarantine: Callable[[QuarantineStart], None]) -> None:
        self._clip = clip
        self._on_quarantine = on_quarantine
        self._guard = Guard(())
        """Knows the usual norm of each chunk."""
        self._quarantine = Quarantine()
        """Peers with which this node has paused exchanges."""
        self._refusals = Refusals()
        """Peers that refuse this node's parameters."""
        self._models: RecentDict[NodeId, tuple[int, int]] = RecentDict(MAX_OFFENDERS)
        """For each peer, the `Open.copied` that it has sent last, and the number of its pardons."""

    def set_model(self, layout: Layout, spans: Sequence[Span]) -> None:
        """Check the chunks and pieces of another model from now on; their usual norms are not known yet."""
        self._guard = Guard([ChunkShape(span.elements, layout.segment(span.chunk)) for span in spans])

    def of(self, peer: NodeId) -> ChunkCheck:
        """Return the checks for one exchange with `peer`."""
        return ChunkCheck(self._guard, peer, self._clip)

    def ended(self, report: ExchangeReport, now: float) -> None:
        """Record after an exchange whether each side refused the other's parameters, which pauses further exchanges.

        `now`: event-loop time in seconds.
        """
        peer = report.peer
        if report.offence is not None:
            self._offended(peer, report.offence, now)
        elif report.outcome is Outcome.COMPLETE:
            self._quarantine.exchange_completed(peer)
        if report.abort is not None and (what := accusation(report.abort.reason)):  # the peer blames this node's chunk
            self._refusals.refused(peer, what, now)
        elif report.role is Role.INITIATOR and report.decline is not None:
            if report.decline.reason is DeclineReason.QUARANTINED:
                self._refusals.refused(peer, report.decline.detail or "quarantined", now)
        elif report.outcome is Outcome.COMPLETE:
            self._refusals.accepted(peer)

    def pardons(self, peer: NodeId, copied: int, now: float) -> bool:
        """End the quarantine of a peer that has replaced its model, and return True if this did so.

        copied: the peer's `Open.copied`, which changes with each replacement. Its chunks are checked as before.
        """
        before, pardons = self._models.get(peer) or (copied, 0)
        pardoned = copied != before and pardons < MAX_PARDONS and self._quarantine.holds(peer, now)
        self._models[peer] = copied, pardons + pardoned
        if pardoned:
            self._quarantine.forget(peer)
        return pardoned

    def forget(self, peer: NodeId) -> None:
        """Drop all records of a peer's process that has ended."""
        self._guard.forget(peer)
        self._models.pop(peer, None)
        self._quarantine.forget(peer)
        self._refusals.accepted(peer)

    def why(self, peer: NodeId, now: float) -> str:
        """Return why this node has paused exchanges with `peer`; empty when it has not."""
        return self._quarantine.why(peer, now)

    def quarantined(self, now: float) -> int:
        """Return the number of peers in quarantine."""
        return self._quarantine.count(now)

    def paused_with(self, peer: NodeId, now: float) -> bool:
        """Return whether exchanges with `peer` are paused, by either of the two nodes."""
        return self._quarantine.holds(peer, now) or self._refusals.holds(peer, now)

    def problem(self, now: float) -> str:
        """Return a sentence if several peers refuse this node's parameters, else an empty string."""
        return self._refusals.problem(now)

    def _offended(self, peer: NodeId, offence: Offence, now: float) -> None:
        """Record a peer's offence, and report it if that puts the peer into quarantine."""
        start = self._quarantine.offended(peer, offence, now)
        if start is not None:
            self._on_quarantine(start)
