"""Pause exchanges with peers that sent bad chunks, and remember the peers that refuse this node's chunks.

The first offence of a boot costs `FIRST_S`, and each further one twice as much as the one before, up to `LONGEST_S`.
Each `FORGIVING_EXCHANGES` complete exchanges remove one offence. A restarted peer begins without offences.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from adpsgd_node.core.backoff import backoff_s
from adpsgd_node.core.exchange.frame import AbortReason
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

FIRST_S = 30.0
LONGEST_S = 3600.0
FORGIVING_EXCHANGES = 32
MAX_OFFENDERS = 1024
"""Maximum number of boots with recorded offences. The one that offended longest ago is dropped first."""

REFUSAL_HOLDS_S = 60.0
"""A peer that refused this node's chunks counts as refusing them for this long. It is asked again much sooner."""
MAX_REFUSING = 1024
SEVERAL = 2
"""If this many peers refuse this node, the fault is this node's."""


class OffenceKind(enum.Enum):
    """What was wrong with a peer's chunk. The values are the labels of metrics."""

    NON_FINITE = "non_finite"
    """The parameters contained NaN or infinity."""
    NORM_JUMP = "norm_jump"
    """The parameters were far larger than before, and than this node's."""


@dataclass(frozen=True, slots=True)
class Offence:
    """One chunk of a peer that was refused."""

    kind: OffenceKind
    index: int
    ratio: float = float("inf")
    """How many times larger than expected the chunk was; infinite if it was not finite."""

    def __str__(self) -> str:
        if self.kind is OffenceKind.NON_FINITE:
            return "NaN or infinite values"
        return f"values {self.ratio:.3g} times as large as expected"


@dataclass(frozen=True, slots=True)
class QuarantineStart:
    """The decision to pause exchanges with one peer for `seconds`."""

    peer: NodeId
    offence: Offence
    seconds: float
    offences: int
    """Number of recorded offences, including this one."""


@dataclass(slots=True)
class _Record:
    offence: Offence
    offences: int
    until: float
    complete_exchanges: int = 0


class Quarantine:
    """The peers with which this node has paused exchanges, and why."""

    def __init__(self) -> None:
        self._records: RecentDict[NodeId, _Record] = RecentDict(MAX_OFFENDERS)

    def __len__(self) -> int:
        return len(self._records)

    def offended(self, peer: NodeId, offence: Offence, now: float) -> QuarantineStart | None:
        """Record an offence. Returns None if the peer is in quarantine already, as the chunk was sent before."""
        record = self._records.get(peer)
        if record is not None and now < record.until:
            return None
        offences = record.offences + 1 if record is not None else 1
        seconds = backoff_s(FIRST_S, LONGEST_S, offences - 1)
        self._records[peer] = _Record(offence, offences, now + seconds)
        return QuarantineStart(peer, offence, seconds, offences)

    def exchange_completed(self, peer: NodeId) -> None:
        """Record a complete exchange without a refused chunk."""
        record = self._records.get(peer)
        if record is None:
            return
        record.complete_exchanges += 1
        if record.complete_exchanges >= FORGIVING_EXCHANGES:
            record.offences, record.complete_exchanges = record.offences - 1, 0
            if not record.offences:
                del self._records[peer]

    def holds(self, peer: NodeId, now: float) -> bool:
        """Return whether exchanges with `peer` are paused."""
        record = self._records.get(peer)
        return record is not None and now < record.until

    def why(self, peer: NodeId, now: float) -> str:
        """Return why exchanges with `peer` are paused, and for how long; empty if they are not."""
        record = self._records.get(peer)
        if record is None or now >= record.until:
            return ""
        return f"the last parameters had {record.offence}; averaging resumes in {record.until - now:.0f} s"

    def count(self, now: float) -> int:
        """Return the number of peers in quarantine."""
        return sum(now < record.until for record in self._records.values())

    def forget(self, peer: NodeId) -> None:
        """Drop the record of a boot that has left or restarted."""
        self._records.pop(peer, None)


class Refusals:
    """The peers that refuse this node's chunks."""

    def __init__(self) -> None:
        self._peers: RecentDict[NodeId, tuple[str, float]] = RecentDict(MAX_REFUSING)

    def refused(self, peer: NodeId, why: str, now: float) -> None:
        """Record that `peer` has refused a chunk, or an exchange because of earlier chunks."""
        self._peers[peer] = (why, now)

    def accepted(self, peer: NodeId) -> None:
        """Record that `peer` has completed an exchange with this node, or is gone."""
        self._peers.pop(peer, None)

    def holds(self, peer: NodeId, now: float) -> bool:
        """Return whether `peer` has refused this node's chunks recently."""
        return peer in self._peers and now < self._peers[peer][1] + REFUSAL_HOLDS_S

    def problem(self, now: float) -> str:
        """Return a sentence if several peers refuse this node's chunks; else an empty string."""
        refusing = {peer: why for peer, (why, _) in self._peers.items() if self.holds(peer, now)}
        if len(refusing) < SEVERAL:
            return ""
        names = ", ".join(sorted(peer.name for peer in refusing)[:8])
        latest = list(refusing.values())[-1]
        return f"{len(refusing)} peers refuse this node's parameters ({names}): {latest}"


def accusation(reason: AbortReason) -> str:
    """Return what was wrong with the initiator's chunk according to an `Abort`; empty if nothing was."""
    match reason:
        case AbortReason.NORM_JUMP:
            return "values far larger than expected"
        case AbortReason.NON_FINITE_THEIRS:
            return "NaN or infinite values"
        case AbortReason.NON_FINITE_OWN:
            return ""
