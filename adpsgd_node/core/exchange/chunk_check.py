"""Check the chunks of one exchange: whether to accept each, and how much of the difference to apply.

`ChunkCheck` combines two defenses against a peer whose values are wrong.

*Clipping* limits how far one exchange moves a chunk (ClippedGossip: He, Karimireddy, Jaggi 2022, arXiv 2202.01545).
With the bound R both sides move by `s * (theirs - mine) / 2`, where

    s = min(1, R * min(|mine|, |theirs|) / |theirs - mine|)

Both must use the same s, or the sum of the two models would change. So the responder computes s, rounds it to float32
and sends it with its chunk. The initiator checks it against its own bound and uses it.

The `Guard` detects a chunk whose norm has jumped. It refuses a chunk when its norm is more than `JUMP` times the larger
of

    the norm of the last chunk with this index that was accepted from the same peer,
    the norm of this node's own chunk,

and also exceeds the norm that the chunk would have if its values were as large as the model's average (root mean square
over the segment), because a chunk that begins at zero may grow to that at once. Averaging pulls models together, so in
a healthy run the ratio stays near 1. Jumps come from a wrong learning rate, a broken cast, a bad restore or a flipped
bit.

Early in training norms may grow by any factor, and not at the same time on all nodes. So an index is watched only once
this node's own norm there has stayed within a factor of `STEADY` over `STEADY_EXCHANGES` exchanges; then it is watched
for good. Before that, a chunk that is too large is refused, but not held against the peer. It is accepted later if this
node's norm has grown too, or if another peer has sent a similar norm, which shows that this node is behind.

The guard does not detect a peer whose values grow by less than `JUMP` from one exchange to the next. Clipping limits
the effect of such a peer.
"""

from __future__ import annotations

import math
import struct
from array import array
from collections.abc import Sequence
from dataclasses import dataclass

from adpsgd_node.core.tensor import Segment
from adpsgd_node.errors import WireError
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

LEAST_SCALE = 2.0**-96
"""Means "do not move", for a side that is all zero and so has no norm to measure with. A 0 on the wire would mean 1."""

TOO_FAR = 2.0**-120
"""The responder's answer to codes that do not tell how far the models are apart: neither side moves the chunk."""

ROUNDING = 1.01
"""Allows for rounding: the two sides add up the same squares in float32, but in different order."""

JUMP = 10.0
"""Largest accepted ratio of a peer's norm to both references. In healthy runs the largest ratio seen was 1.2."""

STEADY = 2.0
STEADY_EXCHANGES = 8
"""An index is watched once this node's norm there has stayed within a factor of `STEADY` over this many exchanges in a
row."""

FEW_ELEMENTS = 64
"""A smaller chunk counts as one of this many values, as few values may well all be larger than the model's average."""

ALIKE = 2.0
"""Norms that differ by at most this factor confirm each other."""

MAX_PUT_OFF = 64
"""Maximum number of refused chunks whose norm is kept to compare the next peer's with. The oldest is dropped first."""

MAX_GUARDED_PEERS = 256
MAX_GUARD_BYTES = 16 << 20
"""Maximum number of peers whose norms are kept, and of bytes for them, at four bytes per chunk. So there are fewer
peers for very large models. The peer silent for longest is dropped first."""

NORM_BYTES = 4


class ChunkCheck:
    """The checks of one exchange with `peer`. bound: the value of --clip-exchange; 0: none."""

    def __init__(self, guard: Guard, peer: NodeId, bound: float) -> None:
        self._guard = guard
        self._peer = peer
        self._bound = bound
        self.share = 1.0
        """Largest fraction of the difference that the responder applies. The peer's weight is half of it."""

    def tighten(self, bound: float) -> None:
        """Apply the initiator's bound as well; 0: it has none."""
        self._bound = stricter_bound(self._bound, bound)

    def propose(self, index: int, norms: Norms) -> NormJump | float:
        """Check a chunk as the responder.

        Returns the scale (the fraction of the difference that both sides apply), or why the chunk is refused.
        """
        return self._guard.check_norm(self._peer, index, norms) or min(self.share, scale_for(self._bound, norms))

    def check(self, index: int, norms: Norms, scale: float) -> NormJump | float:
        """Check a chunk as the initiator, which uses the responder's scale.

        Returns that scale, or why the chunk is refused. Raises `WireError` if the scale exceeds the bound.
        """
        jump = self._guard.check_norm(self._peer, index, norms)
        if jump is None and not respects_bound(scale, self._bound, norms):
            raise WireError(
                f"{self._peer.name} does not respect --clip-exchange: its answer moves chunk {index} by more than "
                f"{self._bound:g} of the norm (scale {scale:g})"
            )
        return jump or scale


def stricter_bound(one: float, other: float) -> float:
    """Return the smaller of two bounds, where 0 means no bound."""
    return min(one, other) if one and other else one or other


def scale_for(bound: float, norms: Norms) -> float:
    """Return the fraction of the difference to apply: a float32 above 0 and at most 1."""
    room = bound * min(norms.mine, norms.theirs)
    if bound == 0 or norms.distance <= room:
        return 1.0
    scale: float = struct.unpack("<f", struct.pack("<f", room / norms.distance))[0]
    return min(1.0, max(LEAST_SCALE, scale))


def respects_bound(scale: float, bound: float, norms: Norms) -> bool:
    """Return whether `scale` respects `bound`, up to rounding."""
    return (
        bound == 0 or scale <= LEAST_SCALE or scale * norms.distance <= ROUNDING * bound * min(norms.mine, norms.theirs)
    )


@dataclass(frozen=True, slots=True)
class ChunkShape:
    """Size and segment of one chunk of the model buffer."""

    elements: int
    segment: Segment


@dataclass(frozen=True, slots=True)
class Norms:
    """The Euclidean norms of one chunk on both sides, and of the difference."""

    mine: float
    theirs: float
    distance: float


@dataclass(frozen=True, slots=True)
class NormJump:
    """The reason to refuse a chunk: it is `ratio` times as large as expected."""

    ratio: float
    watched: bool = True
    """Whether enough is known about this index to hold the chunk against the peer."""


class _Segment:
    """The sum of squares of a segment, from the latest norm of each of its chunks."""

    __slots__ = ("elements", "squares")

    def __init__(self) -> None:
        self.elements = 0
        self.squares = 0.0

    @property
    def rms(self) -> float:
        return math.sqrt(max(0.0, self.squares) / self.elements) if self.elements else 0.0


class Guard:
    """Remembers the norms of one node's chunks and of its peers' chunks."""

    def __init__(self, chunks: Sequence[ChunkShape]) -> None:
        count = len(chunks)
        self._chunks = tuple(chunks)
        self._segments = {segment: _Segment() for segment in Segment}
        self._own = array("f", bytes(NORM_BYTES * count))
        self._own_norm_known = bytearray(count)
        self._least_own = array("f", bytes(NORM_BYTES * count))
        self._most_own = array("f", bytes(NORM_BYTES * count))
        # exchanges in a row with a steady norm, up to STEADY_EXCHANGES: then the index is watched for good
        self._steady_in_a_row = bytearray(count)
        self._refused_norms: RecentDict[int, tuple[NodeId, float]] = RecentDict(MAX_PUT_OFF)
        max_peers = max(1, min(MAX_GUARDED_PEERS, MAX_GUARD_BYTES // (NORM_BYTES * max(1, count))))
        self._accepted: RecentDict[NodeId, array[float]] = RecentDict(max_peers)

    def check_norm(self, peer: NodeId, index: int, norms: Norms) -> NormJump | None:
        """Check one chunk of `peer`. Returns None if it is accepted; its norm is then remembered."""
        watched = self._record_own_norm(index, norms.mine)
        accepted = self._accepted_norms(peer)
        usual = max(accepted[index], norms.mine)
        limit = max(JUMP * usual, self._average_norm(index))
        if 0 < limit < norms.theirs and (watched or not self._confirmed_by_another_peer(peer, index, norms.theirs)):
            return NormJump(norms.theirs / (usual or limit), watched)  # `usual` is 0 for a chunk that was all zero
        accepted[index] = norms.theirs if math.isfinite(norms.theirs) else 0.0
        return None

    def forget(self, peer: NodeId) -> None:
        """Drop the norms of a boot that has left or restarted."""
        self._accepted.pop(peer, None)

    def peers(self) -> int:
        return len(self._accepted)

    def _record_own_norm(self, index: int, mine: float) -> bool:
        """Record this node's own norm of a chunk; return whether its index is watched."""
        if not math.isfinite(mine):
            return False
        shape = self._chunks[index]
        segment = self._segments[shape.segment]
        if not self._own_norm_known[index]:
            self._own_norm_known[index] = 1
            segment.elements += shape.elements
        before, self._own[index] = self._own[index], mine
        # uses the stored values, so that rounding errors do not add up
        segment.squares += self._own[index] ** 2 - before**2
        if self._steady_in_a_row[index] >= STEADY_EXCHANGES:
            return True
        least, most = min(self._least_own[index], mine), max(self._most_own[index], mine)
        if self._steady_in_a_row[index] == 0 or most > STEADY * least:
            self._steady_in_a_row[index], least, most = 0, mine, mine
        self._steady_in_a_row[index] += 1
        self._least_own[index], self._most_own[index] = least, most
        return self._steady_in_a_row[index] >= STEADY_EXCHANGES

    def _confirmed_by_another_peer(self, peer: NodeId, index: int, norm: float) -> bool:
        """Return whether another peer's chunk was refused for a similar norm. If not, remember this norm."""
        other, refused_norm = self._refused_norms.pop(index, (peer, 0.0))
        if other != peer and norm <= ALIKE * refused_norm and refused_norm <= ALIKE * norm:
            return True
        self._refused_norms[index] = (peer, norm)
        return False

    def _average_norm(self, index: int) -> float:
        """Return the norm that the chunk would have if its values were as large as the model's average."""
        shape = self._chunks[index]
        return self._segments[shape.segment].rms * math.sqrt(max(FEW_ELEMENTS, shape.elements))

    def _accepted_norms(self, peer: NodeId) -> array[float]:
        """Return the norms of the last accepted chunks of `peer`, by index; 0: none was accepted yet."""
        norms = self._accepted.get(peer)
        if norms is None:
            norms = array("f", bytes(NORM_BYTES * len(self._chunks)))
        self._accepted[peer] = norms
        return norms
