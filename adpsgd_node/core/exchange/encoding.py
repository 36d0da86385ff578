"""Choose how the chunks of an exchange are encoded.

`EncodingChooser` picks the number of bits per value: as the user asked, or whatever is fastest with each peer.

With 4 or 8 bits per value, each chunk also needs a quantization step. `ChunkDistances` chooses it from the distance
between the models when they were last compared. Too large a step loses the difference between the models. With too
small a step the codes wrap around, and the chunk is not exchanged at all.
"""

from __future__ import annotations

import enum
import math
from array import array
from dataclasses import dataclass, field

from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

SMALL_ELEMENTS = 1 << 18
"""Up to this size (1 MiB), all bits of each value are sent: the bytes cost less than the rest of an exchange."""
SLOW_S = 0.5
"""Four bits a value are used only with peers with which eight take longer than this. Over such a link, nodes that send
as many bytes in twice as many exchanges learn more."""
WEIGHT = 1 / 4
"""Weight of a new measurement in the running mean."""
GAIN = 0.9
"""An encoding replaces another one only if it takes less than this fraction of the other's time."""
TRY_AGAIN = 32
"""Another encoding is tried once in this many exchanges with a peer, as links and loads change."""
MAX_PEERS = 1024

EXPONENTS = range(-120, 100)
"""Allowed quantization steps, as powers of two."""
ROOM = 2.0
"""The codes leave room for differences of this many times those at the last comparison."""
MEMORY = 0.5
"""The last comparison keeps this weight at the next one, if the models are closer together then."""
NORM_BITS = 24
"""A step is at least the norm of the chunk divided by 2 to this power, as fp32 has no more digits."""


class CodecChoice(enum.Enum):
    """The choices of the option --codec."""

    AUTO = enum.auto()
    FP32 = enum.auto()
    BF16 = enum.auto()
    INT8 = enum.auto()
    INT4 = enum.auto()


@dataclass(frozen=True, slots=True)
class Encoding:
    """How the chunks of one exchange are encoded."""

    codec: CodecName
    bits: int = 0
    """Bits per value where the models are known to be close enough; 0: always use `codec`."""

    @property
    def whole_bytes(self) -> int:
        """Bytes per value of `codec`."""
        return 4 if self.codec is CodecName.FP32 else 2

    @property
    def value_bytes(self) -> float:
        """Bytes per value once the models are close."""
        return self.bits / 8 or self.whole_bytes


EXACT = Encoding(CodecName.FP32)
HALF = Encoding(CodecName.BF16)
QUARTER = Encoding(CodecName.BF16, bits=8)
EIGHTH = Encoding(CodecName.BF16, bits=4)

CODINGS = {
    CodecChoice.FP32: EXACT,
    CodecChoice.BF16: HALF,
    CodecChoice.INT8: QUARTER,
    CodecChoice.INT4: EIGHTH,
}
"""The encoding for each choice except AUTO."""


@dataclass(slots=True)
class _Peer:
    exchanges: int = 0
    seconds: dict[Encoding, float] = field(default_factory=dict)


def bytes_per_value(asked: CodecChoice, elements: int) -> tuple[float, float]:
    """Return the fewest and the most bytes per value that exchanges of a model with so many elements send."""
    coding = CODINGS.get(asked) or (EXACT if elements <= SMALL_ELEMENTS else EIGHTH)
    return coding.value_bytes, coding.whole_bytes


class EncodingChooser:
    """Chooses the encoding of the exchanges that this node starts."""

    def __init__(self, asked: CodecChoice) -> None:
        self._asked = CODINGS.get(asked)
        """The encoding that the user has chosen; None (AUTO): the fastest with each peer."""
        self._peers: RecentDict[NodeId, _Peer] = RecentDict(MAX_PEERS)
        self._all_peers: dict[Encoding, float] = {}
        """Mean seconds of an exchange with any peer, for encodings that were not measured with the peer itself. Over a
        slow link, measuring each encoding with each peer would take too long."""

    def choose(self, peer: NodeId, elements: int) -> Encoding:
        """Return the encoding of the next exchange with `peer`. elements: number of values in the model."""
        if self._asked is not None:  # the user has chosen one
            return self._asked
        if elements <= SMALL_ELEMENTS:
            return EXACT
        known = self._peers.get(peer, _Peer())
        seconds = {**self._all_peers, **known.seconds}
        codings = [HALF, QUARTER, *([EIGHTH] if seconds.get(QUARTER, 0.0) > SLOW_S else [])]
        for coding in codings:  # measure each of them once
            if coding not in seconds:
                return coding
        fastest = HALF
        for coding in codings[1:]:
            if seconds[coding] < GAIN * seconds[fastest]:
                fastest = coding
        trials, rest = divmod(known.exchanges, TRY_AGAIN)
        if rest or not trials:
            return fastest
        codings.remove(fastest)
        return codings[trials % len(codings)]

    def measured(self, peer: NodeId, coding: Encoding, seconds: float) -> None:
        """Record how long a complete exchange took."""
        if self._asked is not None:  # the user has chosen an encoding: there is nothing to compare
            return
        known = self._peers[peer] = self._peers.get(peer) or _Peer()
        known.exchanges += 1
        for means in (known.seconds, self._all_peers):
            before = means.get(coding, seconds)
            means[coding] = before + WEIGHT * (seconds - before)


@dataclass(frozen=True, slots=True)
class Grid:
    """How the values of one chunk are quantized."""

    bits: int
    """Bits per code: 4 or 8."""
    exponent: int
    """The quantization step is 2 to this power."""


class ChunkDistances:
    """How far the chunks of one node and its peers have been apart."""

    def __init__(self, chunks: int) -> None:
        self._largest = array("f", bytes(4 * chunks))  # 0: not known
        self._norm = array("f", bytes(4 * chunks))

    def compared(self, index: int, largest: float, norm: float) -> None:
        """Record the largest difference between two values of a chunk, and this node's norm of the chunk.

        If the difference was larger before, half of that counts, so that a single small one does not mislead.
        """
        if math.isfinite(largest) and math.isfinite(norm):
            self._largest[index] = max(largest, MEMORY * self._largest[index])
            self._norm[index] = norm

    def missed(self, index: int) -> None:
        """Record that a chunk was farther apart than its codes allow. It must next be compared by its values."""
        self._largest[index] = 0.0

    def grid(self, index: int, bits: int) -> Grid | None:
        """Return how to quantize a chunk; None: send its values, as its distance is unknown or out of range."""
        largest = self._largest[index]
        if largest <= 0.0:
            return None
        max_code = (1 << (bits - 1)) - 1
        step = max(ROOM * largest / max_code, math.ldexp(self._norm[index], -NORM_BITS))
        if math.isinf(step):  # too large for the fp32 arrays of this class
            return None
        exponent = math.ceil(math.log2(step))
        return Grid(bits, exponent) if exponent in EXPONENTS else None
