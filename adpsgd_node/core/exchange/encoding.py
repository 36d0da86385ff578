"""Choose how the chunks of an exchange are encoded.

`EncodingChooser` picks the number of bits per value: as the user asked, or whatever is fastest with each peer.

With 4 or 8 bits per value, each chunk also needs a quantization step. `GridChooser` chooses it from the distance
between the models when they were last compared (`ChunkDistances`). Too large a step loses the difference between the
models. With too small a step the codes wrap around, and the chunk is not exchanged at all.
"""

from __future__ import annotations

import enum
import math
import statistics
from array import array
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.core.exchange.rate import SLOW_BYTES_PER_S
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

SMALL_ELEMENTS = 1 << 18
"""Up to this size (1 MiB), all bits of each value are sent: the bytes cost less than the rest of an exchange."""
SLOW_S = 0.5
"""Unless a budget asks for them, four bits a value are used only with peers with which eight take longer than this.
Over such a link, nodes that send as many bytes in twice as many exchanges learn more."""
SURELY_SLOW_S = 1.0
"""If an exchange with four bits takes longer, more bits are not tried at first. Up to this time, the cause may be a
busy processor, as such an exchange has many small pieces."""
WEIGHT = 1 / 4
"""Weight of a new measurement in the running mean."""
GAIN = 0.9
"""An encoding replaces another one only if it takes less than this fraction of the other's time."""
TRY_AGAIN = 32
"""Another encoding is tried once in this many exchanges with a peer, as links and loads change."""
MAX_PEERS = 1024

EXPONENTS = range(-120, 100)
"""Allowed quantization steps, as powers of two."""
ROOM = {8: 2.0, 4: 1.4}
"""By the number of bits: the codes leave room for this many times the largest difference that is expected. Four bits
have little room to spare: with a factor of 2, their rounding can leave three quarters of the squared distance."""
MEMORY = 0.5
"""The last comparison keeps this weight at the next one, if the models are closer together then."""
RECENT_CHUNKS = 3
"""The median of so many answered chunks predicts the distance of the next, so that a single odd one does not."""
MISSED_BY = 1.2
"""A chunk whose codes did not fit is taken to be this many times as far apart as they allow."""
LEAST_FACTOR = 0.25
"""No chunk is expected to be closer than this part of its usual distance, as the chunks before may be special."""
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
    repeats: bool = False
    """Whether neither model has moved since the two were averaged, so that only its rounding is left between them."""

    @property
    def whole_bytes(self) -> int:
        """Bytes per value of `codec`."""
        return 4 if self.codec is CodecName.FP32 else 2

    @property
    def value_bytes(self) -> float:
        """Bytes per value once the models are close."""
        return self.bits / 8 or self.whole_bytes

    @property
    def for_slow_link(self) -> bool:
        """Whether this encoding is chosen where the link is slow, or its speed is not known yet."""
        return self == EIGHTH or self in FINAL_PASSES


EXACT = Encoding(CodecName.FP32)
HALF = Encoding(CodecName.BF16)
QUARTER = Encoding(CodecName.BF16, bits=8)
EIGHTH = Encoding(CodecName.BF16, bits=4)
FINAL_PASSES = (Encoding(CodecName.FP32, bits=8), Encoding(CodecName.FP32, bits=8, repeats=True))
"""The exchanges that average two final models over a slow link, as far as they are needed. The first leaves about a
twentieth of the distance, and the second a 64th of that. Together they send half the bytes of one exchange in fp32."""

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

    def choose(self, peer: NodeId, elements: int, *, most_bytes: float = math.inf) -> Encoding:
        """Return the encoding of the next exchange with `peer`.

        elements: number of values in the model.
        most_bytes: the budget for each value, which holds even if more bits are faster.
        """
        if self._asked is not None:  # the user has chosen one
            return self._asked
        if elements <= SMALL_ELEMENTS:
            return EXACT
        seconds = self._seconds(peer, elements)
        # Four bits come first, as they show at the least cost whether the link is slow.
        if EIGHTH not in seconds or most_bytes < QUARTER.value_bytes:
            return EIGHTH
        few_bytes = most_bytes < HALF.value_bytes
        for coding in (QUARTER,) if few_bytes else (HALF, QUARTER):  # measure each of them once
            if coding not in seconds:
                return coding
        fastest = _fastest(seconds | {HALF: math.inf} if few_bytes else seconds)
        trials, rest = divmod(self._peers.get(peer, _Peer()).exchanges, TRY_AGAIN)
        if rest or not trials:
            return fastest
        if fastest != QUARTER:
            return QUARTER
        if trials % 2 and seconds[QUARTER] > SLOW_S:
            return EIGHTH
        return QUARTER if few_bytes else HALF

    def choose_final(self, peer: NodeId, elements: int, before: int) -> Encoding:
        """Return the encoding of an exchange after the last step. before: such exchanges with `peer` in a row so far.

        The final models must agree closely, and two models that round to the same bf16 would never come closer. So all
        bits are sent, unless bytes are scarce.
        """
        seconds = self._seconds(peer, elements)
        # One trial of 8 bits that had the link to itself can make them look fastest, so the rate counts, too.
        slow = seconds.get(QUARTER, 0.0) > max(SLOW_S, QUARTER.value_bytes * elements / SLOW_BYTES_PER_S)
        scarce = self._asked == EIGHTH or slow or (QUARTER in seconds and _fastest(seconds) == EIGHTH)
        return FINAL_PASSES[before] if scarce and before < len(FINAL_PASSES) else EXACT

    def _seconds(self, peer: NodeId, elements: int) -> dict[Encoding, float]:
        """Return how long an exchange with `peer` takes, for the encodings of which that is known."""
        seconds = {**self._all_peers, **self._peers.get(peer, _Peer()).seconds}
        took_s = seconds.get(EIGHTH, 0.0)
        if took_s > max(SURELY_SLOW_S, EIGHTH.value_bytes * elements / SLOW_BYTES_PER_S):
            # Over a slow link, time follows the bytes. To measure that would cost as much as six exchanges.
            return {QUARTER: 2 * took_s, HALF: 4 * took_s, **seconds}
        return seconds

    def measured(self, peer: NodeId, coding: Encoding, seconds: float) -> None:
        """Record how long a complete exchange took."""
        if self._asked is not None:  # the user has chosen an encoding: there is nothing to compare
            return
        known = self._peers[peer] = self._peers.get(peer) or _Peer()
        known.exchanges += 1
        for means in (known.seconds, self._all_peers):
            before = means.get(coding, seconds)
            means[coding] = before + WEIGHT * (seconds - before)


def _fastest(seconds: Mapping[Encoding, float]) -> Encoding:
    """Return the encoding to use, given how long each takes. Fewer bits have to save time, as they lose precision."""
    fastest = QUARTER if seconds[QUARTER] < GAIN * seconds.get(HALF, math.inf) else HALF
    return EIGHTH if seconds[QUARTER] > SLOW_S and seconds[EIGHTH] < GAIN * seconds[fastest] else fastest


@dataclass(frozen=True, slots=True)
class Grid:
    """How the values of one chunk are quantized."""

    bits: int
    """Bits per code: 4 or 8."""
    exponent: int
    """The quantization step is 2 to this power."""

    @property
    def step(self) -> float:
        """The quantization step."""
        return math.ldexp(1.0, self.exponent)

    def unrounded(self, largest: float) -> float:
        """Estimate the largest difference from the largest of many rounded ones, which was most likely rounded up."""
        return max(0.0, largest - self.step / 2)

    @property
    def beyond(self) -> float:
        """A guess at the largest difference in a chunk whose codes did not fit."""
        return MISSED_BY * (1 << (self.bits - 1)) * self.step


class ChunkDistances:
    """How far the chunks of one node and its peers have been apart."""

    def __init__(self, chunks: int) -> None:
        self.largest = array("f", bytes(4 * chunks))
        """The largest difference to expect in each chunk. 0: none was found so far; infinite: unknown, but large."""
        self.norm = array("f", bytes(4 * chunks))
        self.rounding = array("f", bytes(4 * chunks))
        """By how much two values of each chunk could still differ after its last exchange; infinite: it was missed."""
        self.idle: set[int] = set()
        """The chunks that were equal to a peer's at their last comparison, so that a checksum may do."""
        self.have_differed = False
        """Whether any chunk has differed. Before that, equal chunks only show that the training has not begun."""
        self._not_idle: set[int] = set()
        """The chunks whose checksums have differed. Rounding may hide a difference, which would be missed again."""

    def compared(self, index: int, largest: float, norm: float, grid: Grid | None = None) -> None:
        """Record the largest difference between two values of a chunk, this node's norm of the chunk, and its grid.

        If the difference was larger before, half of that counts, so that a single small one does not mislead.
        """
        if largest:
            self.idle.discard(index)
            self.have_differed = True
        elif index not in self._not_idle:
            self.idle.add(index)
        if math.isfinite(largest) and math.isfinite(norm):
            rounding = math.ldexp(norm, -NORM_BITS) if grid is None else grid.step
            largest = largest if grid is None else grid.unrounded(largest)
            before = self.largest[index]
            self.largest[index] = max(largest, MEMORY * before) if math.isfinite(before) else largest
            self.norm[index], self.rounding[index] = norm, rounding

    def checksum_differed(self, index: int) -> None:
        self.idle.discard(index)
        self._not_idle.add(index)

    def missed(self, index: int, grid: Grid) -> None:
        """Record that a chunk was farther apart than its codes allow.

        The next codes get more room. If those do not fit either, the chunk is compared by its values.
        """
        again = math.isinf(self.rounding[index])
        implausible = 0 < self.norm[index] < grid.beyond  # the grid may be a peer's choice
        self.largest[index] = math.inf if again or implausible else grid.beyond
        self.rounding[index] = math.inf


class GridChooser:
    """Chooses the quantization step of each chunk, for the initiator of one exchange.

    Earlier exchanges tell how far apart each chunk usually is. But the distance of all chunks also varies with the
    partner and with the learning rate, and it grows from 0 at the start of a run. Chunks are sent in order, so the
    answers to the chunks just before tell this common factor.
    """

    def __init__(self, distances: ChunkDistances, bits: int, *, repeats: bool = False) -> None:
        """bits and repeats: as in `Encoding`."""
        self._distances = distances
        self._bits = bits
        self._repeats = repeats
        self._sent: dict[int, tuple[float, Grid | None]] = {}
        """For each chunk that awaits its answer: its usual largest difference, and its grid."""
        self._factors: deque[float] = deque([1.0] * RECENT_CHUNKS, RECENT_CHUNKS)
        """For the chunks that were answered last: the largest difference divided by the usual one."""
        self._found: deque[float] = deque([0.0] * RECENT_CHUNKS, RECENT_CHUNKS)
        """Their largest differences."""

    def grid(self, index: int) -> Grid | None:
        """Return how to quantize a chunk; None: send its values, as its distance is unknown or out of range."""
        distances, bits = self._distances, self._bits
        usual = distances.largest[index]
        if self._repeats:
            expected = distances.rounding[index] / ROOM[bits]  # it is a bound, and needs no room
        else:
            expected = usual * statistics.median(self._factors) if usual else statistics.median(self._found)
        grid = grid_for(expected, distances.norm[index], bits)
        self._sent[index] = usual, grid
        return grid

    def answered(self, index: int, largest: float) -> None:
        """Record the largest difference that was found in a chunk."""
        if index in self._sent:
            usual, grid = self._sent.pop(index)
            self._learn(usual, largest if grid is None else grid.unrounded(largest))

    def missed(self, index: int) -> None:
        """Record that the codes of a chunk did not fit."""
        usual, grid = self._sent.pop(index, (0.0, None))
        if grid is not None:
            self._distances.missed(index, grid)
            self._learn(usual, grid.beyond)

    def _learn(self, usual: float, largest: float) -> None:
        self._found.append(largest)
        if largest and 0 < usual < math.inf:
            self._factors.append(max(LEAST_FACTOR, largest / usual))


def grid_for(largest: float, norm: float, bits: int) -> Grid | None:
    """Return the grid for a chunk with this largest difference and this norm; None if there is none."""
    max_code = (1 << (bits - 1)) - 1
    step = max(ROOM[bits] * largest / max_code, math.ldexp(norm, -NORM_BITS))
    if largest <= 0.0 or not math.isfinite(step):
        return None
    exponent = math.ceil(math.log2(step))
    return Grid(bits, exponent) if exponent in EXPONENTS else None
