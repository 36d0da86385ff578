"""Define the messages of one exchange stream, and the ways in which an exchange can end.

The initiator sends `Open`, then `Chunk`s, then `Close`. The responder answers `Accept` or `Decline`, then one `Chunk`
for each that arrives, or `Abort`. `wire.framing` converts them to and from the bytes of the published schema.

The values of the enums for roles and outcomes are the labels of metrics.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from adpsgd_node.core.age import FRESH, Staleness
from adpsgd_node.core.gain.signal import GainSignal
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.ids import NodeId, RunId, SchemaHash

MAX_ROUND = 1 << 62
OWN_BYTES = 8
"""Length of `Open.own` in bytes."""


class CodecName(enum.IntEnum):
    """The encoding of a chunk. The numbers are those of the published schema."""

    FP32 = 1
    BF16 = 2


class DeclineReason(enum.IntEnum):
    """Why a responder declines an exchange. In lower case, the names are labels of metrics."""

    BUSY = 1
    """The responder has enough exchanges, resolves a broken one, copies, exports or checks its model, or is an
    outlier."""
    RUN = 2
    """The nodes belong to different runs."""
    PROTOCOL = 3
    """The nodes use different protocol versions."""
    SCHEMA = 4
    """The nodes have different models or `--chunk-bytes`."""
    NOT_READY = 5
    """The responder has no model yet, or still trains with `a-psgd` or `allreduce`."""
    POISONED = 6
    """The responder's own parameters are NaN or infinite."""
    SETTLED = 7
    """The request came after its exchange had ended."""
    STOPPING = 8
    """The responder is leaving the run."""
    IDENTITY = 9
    """The request was for another node or an earlier start, or both nodes have one name."""
    QUARANTINED = 10
    """The initiator sent bad parameters, or is stale and does not copy the model."""
    STALE = 11
    """The initiator has missed much of the run, and must copy the model."""


class AbortReason(enum.IntEnum):
    """Why a responder refuses a chunk. "Theirs" are the initiator's values, "own" the responder's."""

    NON_FINITE_THEIRS = 1
    NON_FINITE_OWN = 2
    NORM_JUMP = 3


class ReconcileOutcome(enum.IntEnum):
    """A responder's answer to `Reconcile`. `ReconcileEnd` says what each value means."""

    SETTLED = 1
    UNKNOWN = 2
    REBOOTED = 3
    REFUSED = 4
    EVICTED = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Open:
    """An initiator's request for an exchange."""

    protocol: int
    run_id: RunId
    schema: SchemaHash
    initiator: NodeId
    responder: NodeId
    exchange_id: int
    """Increases with each exchange of one boot of the initiator."""
    codec: CodecName
    chunk_bytes: int
    """Size of a full chunk as fp32, before encoding."""
    chunk_count: int
    step: int
    progress: tuple[ProgressEntry, ...] = ()
    """Updates of the run's counters, which spread with every exchange; at most 16."""
    clip: float = 0.0
    """A chunk moves by at most this fraction of the smaller side's norm; 0: no limit. The smaller limit of both sides
    applies."""
    round: int = 0
    """The initiator's round of D-PSGD, at most `MAX_ROUND`; 0: none."""
    bits: int = 0
    """Chunks may be sent as codes of 4 or 8 bits per value, if the responder supports that; 0: no codes."""
    first: int = 0
    count: int = 0
    """Only these chunks are exchanged, and numbered from 0, if the responder supports that; 0: all chunks."""
    own: bytes = b""
    """Digest of the names of the buffers that each node keeps to itself (`OWN_BYTES`); empty: there are none. If both
    sides have the same, these buffers are sent as zeros."""
    copied: int = 0
    """`Ages.copied` of the initiator."""
    staleness: Staleness = FRESH
    """When the responder's model is stale."""
    gain: GainSignal | None = None
    """None: the initiator sends nothing for the gain."""
    pieces: int = 0
    """The whole model is sent in so many pieces (`pieces.py`), if the responder supports that; 0: in chunks."""

    @property
    def chunks(self) -> range:
        """The chunks of the model that are to be exchanged."""
        return range(self.first, self.first + self.count) if self.count else range(self.chunk_count)

    @property
    def spans(self) -> range:
        """The indices of the chunks or pieces that are to be exchanged. Pieces are numbered after the chunks."""
        return range(self.chunk_count, self.chunk_count + self.pieces) or self.chunks


@dataclass(frozen=True, slots=True)
class Accept:
    """A responder's answer to `Open`, after which chunks are exchanged."""

    step: int
    progress: tuple[ProgressEntry, ...] = ()
    round: int = 0
    """The responder's round, as in `Open`."""
    own: bool = False
    """Whether the responder keeps the same buffers to itself."""
    gain: GainSignal | None = None
    """As in `Open`, of the responder."""
    pieces: bool = False
    """Whether the model is sent in the pieces that `Open` has offered."""


@dataclass(frozen=True, slots=True)
class Decline:
    reason: DeclineReason
    detail: str = ""


@dataclass(frozen=True, slots=True)
class FixedPoint:
    """How values were rounded to integers in multiples of a unit, whose lowest bits are sent (`codecs.modulo`)."""

    exponent: int
    """The unit is 2 to this power."""
    check: int
    """Checksum of the part of the values that was not sent."""


@dataclass(frozen=True, slots=True)
class Chunk:
    index: int
    applied_through: int
    """The initiator has applied chunks [0, applied_through). Always 0 in a responder's chunk."""
    data: bytes | memoryview
    scale: float = 1.0
    """Set by the responder: the fraction of the difference that both sides apply, a float32 above 0 and at most 1."""
    fixed_point: FixedPoint | None = None
    """Set by the initiator if `data` holds bits of fixed-point values; None: `data` has the codec of `Open`."""


@dataclass(frozen=True, slots=True)
class Abort:
    """Sent by the responder instead of a chunk that it refuses to average. The initiator then closes the exchange."""

    reason: AbortReason
    index: int


@dataclass(frozen=True, slots=True)
class Close:
    """Sent by the initiator at the end: it has applied chunks [0, applied_through)."""

    applied_through: int


Frame = Open | Accept | Decline | Chunk | Abort | Close


@dataclass(frozen=True, slots=True, kw_only=True)
class Reconcile:
    """Sent by an initiator after a broken stream, to tell the responder what the initiator has applied."""

    run_id: RunId
    initiator: NodeId
    responder: NodeId
    exchange_id: int
    applied_through: int
    """The initiator has applied chunks [0, applied_through); the responder reverts the others."""


@dataclass(frozen=True, slots=True)
class Reconciled:
    outcome: ReconcileOutcome
    reverted: int
    """Number of chunks that the responder has undone."""


class Role(enum.Enum):
    INITIATOR = "initiator"
    RESPONDER = "responder"


class Outcome(enum.Enum):
    """How an exchange ended, on either side."""

    COMPLETE = "complete"
    """It was completed."""
    CLOSE = "close"
    """The models were close already, so only their comparison was sent."""
    PARTIAL = "partial"
    """It ended early, but in order; what was averaged stays."""
    DECLINED = "declined"
    """The responder was busy. An initiator also counts `settled` and `stale` here."""
    REFUSED = "refused"
    """The responder had another reason to decline."""
    BROKEN = "broken"
    """The connection broke or timed out. What only the responder applied is usually undone later."""
    UNREACHABLE = "unreachable"
    """There was no connection or no answer; nothing changed."""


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
    """The responder has restarted, or replaced its model."""
    REFUSED = "refused"
    """The responder belongs to another run."""
    ABANDONED = "abandoned"
    """The peer has left, restarted or stayed dead, or this node replaced its model."""
    EVICTED = "evicted"
    """The responder stopped waiting for the initiator; its half stays applied."""

    @classmethod
    def of(cls, outcome: ReconcileOutcome) -> ReconcileEnd:
        return cls[outcome.name]
