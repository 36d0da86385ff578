"""Define the roles and outcomes of an exchange. The enums' values are the labels of metrics."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from adpsgd_node.core.exchange.frame import Decline, ReconcileOutcome


class Role(enum.Enum):
    INITIATOR = "initiator"
    RESPONDER = "responder"


class Outcome(enum.Enum):
    """How an exchange ended, on either side."""

    COMPLETE = "complete"
    """It was completed."""
    CLOSE = "close"
    """The two models were close already, so nothing was averaged."""
    PARTIAL = "partial"
    """It ended early, but in order. What was averaged until then stays so."""
    DECLINED = "declined"
    """The responder was busy; nothing changed."""
    REFUSED = "refused"
    """The responder did not accept it for another reason, which `adpsgd_declines_total` counts."""
    BROKEN = "broken"
    """The connection broke. What only one side has applied is undone afterwards."""
    UNREACHABLE = "unreachable"
    """There was no connection, or no answer to the request; nothing changed."""


@dataclass(frozen=True, slots=True)
class ExchangeEnd:
    """The end of one exchange, as one side saw it."""

    outcome: Outcome
    applied: int
    """Chunks [0, applied) were applied on this side."""
    decline: Decline | None = None
    """Why the responder declined the exchange; None: it did not."""
    cause: str = ""
    """Why the connection broke; empty: it did not."""


class ReconcileEnd(enum.Enum):
    """What became of an exchange that had broken, when the initiator asked the responder to undo its half."""

    SETTLED = "settled"
    """The responder has undone what only it had applied."""
    UNKNOWN = "unknown"
    """The responder had applied nothing."""
    REBOOTED = "rebooted"
    """The responder was restarted, so it has nothing left to undo."""
    REFUSED = "refused"
    """The responder belongs to another run."""
    ABANDONED = "abandoned"
    """The other node has left or was restarted, so its half is lost."""
    EVICTED = "evicted"
    """The responder no longer waited for a node that seemed dead, to make room for others. Its half stays applied."""

    @classmethod
    def of(cls, outcome: ReconcileOutcome) -> ReconcileEnd:
        return cls[outcome.name]
