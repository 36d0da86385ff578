"""Remember when each member was last heard, and what it reported about itself."""

from __future__ import annotations

from dataclasses import dataclass

from adpsgd_node.core.rate_history import RateSpan
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict


@dataclass(frozen=True, slots=True, kw_only=True)
class SelfReport:
    """What a node reports about itself for people to read, and for peers to compare. Nobody passes it on."""

    version: str = ""
    device: str = ""
    """The device that its script computes on, such as a GPU's name; empty: not known."""
    loss: float | None = None
    """The latest logged loss; None: there is none, or it was not finite."""
    checkpoint_age_s: float | None = None
    """Age of its newest checkpoint when this was sent; None: it has none."""
    problem: str = ""
    """What keeps it from taking part fully; empty if nothing does."""
    problem_kind: str = ""
    """Kind of that problem, as in the metric `adpsgd_problem`; empty if there is none."""
    stalled: bool = False
    """Whether its script has made no step for far longer than usual."""
    busy: str = ""
    """What its script does instead of making steps, if it has said so."""
    exchanged_with: str = ""
    """Name of the peer in its latest exchange; empty: none yet."""
    exchanged_age_s: float = 0.0
    """Age of that exchange when this was sent."""
    trains: str = ""
    """Its script, optimizer settings and size of the data, as `name=value; ...`."""
    rates: tuple[RateSpan, ...] = ()
    """Its script's latest learning rates, oldest first; empty if it has too few."""
    batch: int = 0
    """The size of its script's step, which may explain another rate; 0: not known."""


@dataclass(frozen=True, slots=True)
class Contact:
    """The latest packet from one boot of a node."""

    at: float
    report: SelfReport | None
    """Its latest report about itself; None: it has sent none yet."""


class Contacts:
    """The latest contact with each member, for at most `limit` members. The one silent for longest is dropped first."""

    def __init__(self, limit: int) -> None:
        self._latest: RecentDict[NodeId, Contact] = RecentDict(limit)

    def note(self, member: NodeId, report: SelfReport | None, now: float) -> None:
        """Record a packet that `member` itself has sent."""
        self._latest[member] = Contact(now, report)

    def of(self, member: NodeId) -> Contact | None:
        """Return the latest contact with this boot of a node; None if there was none, or too long ago."""
        return self._latest.get(member)
