"""The result of one exchange, for policy, metrics and agreement."""

from __future__ import annotations

import math
from dataclasses import dataclass

from adpsgd_node.core.exchange.frame import Abort, Decline, DeclineReason, Outcome, Role
from adpsgd_node.core.exchange.quarantine import Offence
from adpsgd_node.core.gain.signal import GainSignal
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.daemon.exchange.chunk_averager import Averaged
from adpsgd_node.ids import NodeId


@dataclass(slots=True)
class Distance:
    """Accumulates the distance between two models over the chunks of one exchange."""

    squared: float = 0.0
    """|theirs - mine|^2 before averaging."""
    norm_squared: float = 0.0
    """|mine|^2."""
    after_squared: float = 0.0
    """Upper bound of |theirs - mine|^2 after averaging."""

    def add(self, averaged: Averaged) -> None:
        """Add one averaged chunk."""
        self.squared += averaged.distance_squared
        self.norm_squared += averaged.norm_squared
        self.after_squared += averaged.distance_after_squared

    def add_unknown(self) -> None:
        """Add a chunk that differs by an unknown amount, and was not averaged."""
        self.after_squared = math.inf

    @property
    def relative(self) -> float:
        """|theirs - mine| / |mine| before averaging; 0 when both are zero, infinite when only mine is."""
        return self._relative(self.squared)

    @property
    def distance_after(self) -> float:
        """Upper bound of the relative distance after averaging; infinite when only mine is zero."""
        return self._relative(self.after_squared)

    def _relative(self, squared: float) -> float:
        if squared == 0.0:
            return 0.0
        return math.sqrt(squared / self.norm_squared) if self.norm_squared > 0 else math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeReport:
    """One exchange, or a failed attempt at one, as this node saw it."""

    role: Role
    """This node's role."""
    peer: NodeId
    outcome: Outcome
    seconds: float = 0.0
    bytes_sent: int = 0
    bytes_received: int = 0
    upload_pause_s: float = 0.0
    """Time for which `--max-bandwidth` kept this node from sending."""
    transfer_s: float = 0.0
    """The time from `Accept` to the end, without this node's waits for the processors. It shows the link's speed."""
    turn_wait_s: float = 0.0
    """Time for which the exchange waited for this node's processors."""
    steps_during: int = 0
    """Steps that this node's trainer made during the exchange."""
    distance: float = 0.0
    """Relative distance of the two models before the exchange, over the chunks that were averaged."""
    distance_after: float = math.inf
    """Upper bound of the relative distance of the two models after the exchange, not counting how far other exchanges
    moved them meanwhile. Infinite: not known, as only a part of the model, or nothing, was exchanged."""
    exact: bool = True
    """Whether all bits of the values were sent. If not, the distances are only estimates."""
    moved: bool = False
    """Whether at least one chunk was averaged."""
    non_finite: bool = False
    """Whether a chunk was refused, on either side, because it was not finite."""
    offence: Offence | None = None
    """The peer's chunk that this node refused, and why."""
    abort: Abort | None = None
    """This node's chunk that the peer, as responder, refused, and why."""
    decline: Decline | None = None
    """Why the responder declined the exchange; None: it did not."""
    cause: str = ""
    """Why the connection broke or could not be opened; empty: it did not fail."""
    progress: tuple[ProgressEntry, ...] = ()
    """Updates of the run's counters that came from the peer."""
    round: int = 0
    """The responder's round of D-PSGD; 0: none, or this node is the responder."""
    signal_sent: GainSignal | None = None
    signal_received: GainSignal | None = None
    """What both sides have sent for the gain; None: nothing."""

    @property
    def why_failed(self) -> str:
        """Why the exchange failed, in the words of the peer or the network; empty if neither gave a reason."""
        if self.decline is not None:
            return self.decline.detail or DeclineReason(self.decline.reason).name.lower().replace("_", " ")
        return self.cause or (f"{self.peer.name} sent {self.offence}" if self.offence is not None else "")
