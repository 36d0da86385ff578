"""Share data that can only be read forward, such as a stream, among nodes of different speeds.

Every node reads all rows, and trains those of its *lane*: of n nodes, the one with index i has the rows whose number
in the pass is i modulo n. That needs no message.

The protocol for indexed data does not fit here, as it may assign positions that a reader has passed. Instead, a node
that would fall behind makes a *gift*: it leaves a stretch of its lane to a faster node. The stretch lies a few seconds
ahead of both readers. The giver leaves it out before it tells the taker, so no row is trained twice. If the news comes
too late, or never, the rows are left out. Gifts hold only while the number of nodes stays the same.

A *position* counts the rows that are read, on through all passes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, replace

MAX_GIFTS = 40
"""Most gifts that a node keeps, made and taken ones together."""
MAX_POSITION = 1 << 52
"""A position that no reader reaches. Positions are stored as float64, which holds it exactly."""
LEAD_S = 1.5
"""Time within which a gift reaches its taker, apart from the steps that either node has to finish first."""
HORIZON = 3.0
"""Two nodes plan to arrive together where the faster one will be after so many times the lead."""
TOLERANCE = 1.1
"""A node makes a gift only if it would take so many times as long as its peer to arrive there."""
MAX_RATIO = 100.0
"""A peer is believed to be at most so many times as fast, which limits how far a node reads without training."""
MAX_PACE_S = 3600.0
"""Longest step that a report may state."""
MAX_HOLD_S = 60.0
"""Longest time for which a node keeps its lane after another node has gone; see `Lane.holds`."""
HALF_LIFE_S = 5.0
"""Age at which a measurement has half its weight in the speed."""


@dataclass(frozen=True, slots=True)
class Gift:
    """The rows of the lane `giver` from position `start` up to `stop`, which the node with index `taker` trains."""

    start: int
    stop: int
    giver: int
    taker: int
    kept: int
    """So many rows at the beginning of each pass stay the giver's, as frameworks end training at an empty pass."""


@dataclass(frozen=True, slots=True)
class LaneReport:
    """What a node says about its reader."""

    index: int
    """The node's index among the nodes that train, which is its lane."""
    count: int
    """Number of nodes that train."""
    head: int = 0
    """The position up to which the node has read."""
    speed: float = 0.0
    """Rows that it trains in a second; 0 means unknown."""
    pace_s: float = 0.0
    """Time between two moves of its head, which is usually that of a step."""
    gifts: tuple[Gift, ...] = ()


def lanes_at(position: int, row: int, index: int, gifts: Iterable[Gift]) -> tuple[set[int], int]:
    """Return the lanes that a node trains at a position, and for how many rows from there on that holds.

    row: the number in its pass of the row at `position`.
    """
    lanes, rows = {index}, MAX_POSITION
    for gift in gifts:
        if (until_start := max(gift.start - position, gift.kept - row)) > 0:
            rows = min(rows, until_start)
        elif position < gift.stop:
            rows = min(rows, gift.stop - position)
            lanes = lanes - {index} if gift.giver == index else lanes | {gift.giver}
    return lanes, rows


def merged(known: Iterable[Gift], new: Iterable[Gift]) -> tuple[Gift, ...]:
    """Return the gifts of both lists, ordered by their ends. Of a gift that has grown, the longer version is kept."""
    by_start = {(gift.start, gift.giver): gift for gift in sorted((*known, *new), key=lambda gift: gift.stop)}
    return tuple(sorted(by_start.values(), key=lambda gift: gift.stop))


def with_earlier_gifts(peer: LaneReport, shown: LaneReport | None, index: int) -> LaneReport:
    """Return a peer's report, together with the gifts to the node `index` in the report that was `shown` before.

    A trainer reads only the latest report, and several may arrive during one of its steps. A peer can give only its own
    lane, so what it says of other nodes' gifts to this node is dropped.
    """
    earlier = shown.gifts if shown is not None and shown.count == peer.count else ()
    told = (gift for gift in peer.gifts if peer.index == gift.giver or peer.index == gift.taker != index)
    return replace(peer, gifts=merged((gift for gift in earlier if gift.taker == index), told)[-MAX_GIFTS:])


class Lane:
    """Measures the speed of one node's reader, and decides which gifts the node makes and takes."""

    def __init__(self) -> None:
        self.report = LaneReport(0, 1)
        self._rows = self._seconds = 0.0
        """The two parts of the speed, in which old measurements count less."""
        self._moved: tuple[float, float] | None = None
        """The rows taken so far, and the time, when the reader last moved."""
        self._farthest = 0
        """The position up to which a peer may have read."""
        self._fewer_since: float | None = None

    def holds(self, count: int, now: float) -> bool:
        """Return whether to keep the present lane for a while, although only `count` nodes train.

        A node that has gone, as at the end of its loop, has trained its rows up to its own head, which may be ahead.
        """
        if count >= self.report.count:
            self._fewer_since = None
            return False
        self._fewer_since = now if self._fewer_since is None else self._fewer_since
        return self.report.head < self._farthest and now - self._fewer_since < MAX_HOLD_S

    def place(self, index: int, count: int) -> None:
        """Note the node's index among the `count` nodes that train. If they have changed, all gifts are void."""
        if (index, count) != (self.report.index, self.report.count):
            self.report = replace(self.report, index=index, count=count, gifts=())

    def read(self, head: int, taken: float, now: float) -> None:
        """Note, after a step, that the reader is at position `head`, and has taken so many rows for this node."""
        before, since = self._moved or (taken, now)
        if taken > before and now > since:
            weight = 0.5 ** ((now - since) / HALF_LIFE_S)
            self._rows, self._seconds = weight * self._rows + taken - before, weight * self._seconds + now - since
            # A pause for an evaluation is no step, so the pace grows only gradually.
            pace_s = min(now - since, 2 * self.report.pace_s or MAX_PACE_S, MAX_PACE_S)
            self.report = replace(self.report, speed=self._rows / self._seconds, pace_s=pace_s)
        if taken != before or self._moved is None:
            self._moved = taken, now
        self.report = replace(self.report, head=head)

    def wait(self, head: int) -> None:
        """Note that the reader is at position `head`, and takes no rows, as the run has trained those."""
        self._rows = self._seconds = 0.0
        self._moved = None
        self.report = replace(self.report, head=head, speed=0.0)

    def stand_aside(self, peer: LaneReport) -> None:
        """Give a peer the next stretch of this node's lane, as the reader is still far from the run's position."""
        own, lead_s = self.report, LEAD_S + 2 * peer.pace_s
        if peer.count != own.count or peer.index == own.index or not peer.speed:
            return
        start, stop = _reach(peer, lead_s), _reach(peer, HORIZON * lead_s)
        last = next((gift for gift in reversed(own.gifts) if gift.giver == own.index), None)
        if last is None or last.stop < start:
            self._keep([Gift(start, stop, own.index, peer.index, 0)])
        elif last.taker == peer.index:
            self._keep([replace(last, stop=max(stop, last.stop))])
        elif last.stop < (start + stop) // 2:  # each new taker needs an entry, and those are limited
            self._keep([Gift(last.stop, stop, own.index, peer.index, 0)])

    def hear(self, peer: LaneReport, kept: int) -> None:
        """Take the gifts to this node in a peer's report, and make the peer a gift if this node would fall behind.

        kept: see `Gift.kept`.
        """
        own = self.report
        if peer.count != own.count or peer.index == own.index:
            return  # the two nodes do not agree on the members
        self._keep(gift for gift in peer.gifts if gift.taker == own.index != gift.giver and gift.stop > own.head)
        self._farthest = max(self._farthest, _reach(peer, LEAD_S + peer.pace_s))
        if own.speed and peer.speed:
            # The peer may not have heard of this node's latest gift yet.
            speed, gifts = min(peer.speed, MAX_RATIO * own.speed), merged(peer.gifts, self.report.gifts)
            self._keep(self._gift_to(replace(peer, speed=speed, gifts=gifts), kept))

    def _gift_to(self, peer: LaneReport, kept: int) -> list[Gift]:
        """Return the gift with which this node and the peer arrive together at the horizon; empty if none is due."""
        own = self.report
        lead_s = LEAD_S + 2 * (own.pace_s + peer.pace_s)
        stop = _reach(peer, HORIZON * lead_s)
        own_s, peer_s = _rows_before(own, stop) / own.speed, _rows_before(peer, stop) / peer.speed
        if own_s <= TOLERANCE * peer_s:
            return []
        rows = (own_s - peer_s) / (1 / own.speed + 1 / peer.speed)
        last = next((gift for gift in reversed(own.gifts) if gift.giver == own.index), None)
        start = max(stop - round(rows * own.count), _reach(peer, lead_s), _reach(own, lead_s), last.stop if last else 0)
        if stop - start < own.count:
            return []
        if last is not None and (last.stop, last.taker) == (start, peer.index):
            return [replace(last, stop=stop)]
        return [Gift(start, stop, own.index, peer.index, kept)]

    def _keep(self, new: Iterable[Gift]) -> None:
        """Add gifts, as far as there is room. Only gifts that the reader has passed make room for them."""
        own = self.report
        for gift in new:
            gifts = merged(own.gifts, [gift])
            if len(gifts) <= MAX_GIFTS or gifts[0].stop <= own.head:
                own = replace(own, gifts=gifts[-MAX_GIFTS:])
        self.report = own


def _rows_before(node: LaneReport, position: int) -> float:
    """Return the rows that a node trains from its head up to a position."""
    positions = max(0, position - node.head)
    for gift in node.gifts:
        sign = (gift.taker == node.index) - (gift.giver == node.index)
        positions += sign * max(0, min(gift.stop, position) - max(gift.start, node.head))
    return positions / node.count


def _reach(node: LaneReport, seconds: float) -> int:
    """Return the position at which a node's reader will be after so many seconds."""
    rows = node.speed * seconds
    given = sum(gift.stop - gift.start for gift in node.gifts if gift.giver == node.index and gift.stop > node.head)
    ahead = range(node.head, min(MAX_POSITION, node.head + max(0, given) + int(rows * node.count) + 1))
    return node.head + bisect_left(ahead, rows, key=lambda position: _rows_before(node, position))
