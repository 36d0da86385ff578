"""Deal new passes and lost samples. One node does it at a time: the dealer.

A dealer owns what it deals, and others ask it for their part. So no sample depends on a list of members:

- New passes are opened while the nodes have work for `ahead_s` still, and earlier for a node that would get nothing.
- Positions that no claim mentions for `late_s` are dealt again: their owner is dead, or an answer to it was lost.
- If two live nodes hold the same positions for `late_s`, as after a partition of the network, one of them drops all
  that it holds, and what only it held is dealt again.

When the dealer is gone, the first of the live nodes takes over, by name. Their lists of members may differ, so there
may be two for a moment: the larger `Deal` counts, and a new dealer waits for `late_s` before it deals.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace

from adpsgd_node.core.dealing.claim import MAX_LAPSES, Claim, Deal, Lapse
from adpsgd_node.core.dealing.claims import Claims
from adpsgd_node.core.dealing.config import DealingConfig
from adpsgd_node.core.dealing.holdings import Holdings
from adpsgd_node.core.dealing.portion import mean_speed, speed_of
from adpsgd_node.core.dealing.ranges import EMPTY, Ranges
from adpsgd_node.ids import NodeId


class Lasting:
    """Remembers since when each position has been in a set that changes."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._since: list[tuple[float, Ranges]] = []  # when positions came that were there at each look from then on

    def look(self, positions: Ranges, now: float) -> Ranges:
        """Return the positions that were in the set at all looks for the given time."""
        old = [(since, still_in) for since, ranges in self._since if (still_in := ranges & positions)]
        new = positions - _union(old)
        self._since = [*old, (now, new)] if new else old
        return _union([entry for entry in old if now - entry[0] >= self.seconds])

    def forget(self, positions: Ranges) -> None:
        """Forget that positions were in the set."""
        self._since = [(since, left) for since, ranges in self._since if (left := ranges - positions)]

    def restart(self) -> None:
        """Forget all earlier looks."""
        self._since = []


def _union(entries: list[tuple[float, Ranges]]) -> Ranges:
    return Ranges.of(span for _, ranges in entries for span in ranges.spans) if entries else EMPTY


class Dealer:
    """The deal as one node knows it, and what the node does while it is the dealer."""

    def __init__(self, node: NodeId, size: int, claims: Claims, holdings: Holdings, config: DealingConfig) -> None:
        self.deal = Deal()
        self.limit: int | None = None
        """Samples that the run trains in all; None: no limit is known."""
        self.dealt_again = 0
        """Samples that this node has dealt again, as no claim mentioned them."""
        self._node = node
        self._size = size
        self._claims = claims
        self._holdings = holdings
        self._config = config
        self._started_at: float | None = None
        self._acts_from = 0.0
        self._missing, self._doubled = Lasting(config.late_s), Lasting(config.late_s)

    def found(self, trained: int) -> None:
        """Found the deal: become the first dealer of a run that has trained so many samples, unless there is one.

        Its term is above those of the run so far, which a node that has slept may bring back.
        """
        if not self.deal.term:
            self.deal = Deal(1 + trained, self._node, opened=trained, floor=trained)

    @property
    def exhausted(self) -> bool:
        """Whether all passes up to the limit are open."""
        return self.limit is not None and self.deal.opened >= self.limit

    def acts(self, now: float) -> bool:
        """Return whether this node deals now."""
        return self.deal.dealer == self._node and now >= self._acts_from

    def hear(self, deal: Deal, now: float) -> bool:
        """Keep the larger deal and the higher floor, as a node that slept may bring the first; return whether new."""
        known = self.deal
        larger, floor = max(known, deal), max(known.floor, deal.floor)
        self.deal = replace(larger, floor=floor, opened=max(floor, larger.opened))
        if deal > known:
            if deal.dealer == self._node != known.dealer:  # the last dealer has left, and named this node
                self._acts_from = now
            self._claims.notice(deal.dealer, now)
        return deal > known or floor > known.floor

    def pause(self, now: float) -> None:
        """Wait for the claims of others, as this node has just taken over, or did not run for a while."""
        self._acts_from = now + self._config.late_s
        self._missing.restart()
        self._doubled.restart()

    def succeed(self, now: float) -> None:
        """Take over from a dealer that is gone, if this node is the first by name of those that are left.

        If no dealer was heard of for `late_s`, the first one may have gone before it told anybody. A node that takes
        over then does so with term 0, so that the deal of any other dealer counts more.
        """
        self._started_at = now if self._started_at is None else self._started_at
        if self.deal == Deal():
            gone, term = now - self._started_at >= self._config.late_s, 0
        else:
            gone, term = not self._claims.there(self.deal.dealer, now), self.deal.term + 1
        if gone and self._node == self._claims.first(now):
            self.deal = replace(self.deal, term=term, dealer=self._node, number=1)
            self.pause(now)

    def hand_over(self, heir: NodeId) -> None:
        """Make another node the dealer, as this one leaves."""
        self.deal = replace(self.deal, term=self.deal.term + 1, dealer=heir, number=0)

    def open_ahead(self, now: float, *, refused: bool = False) -> None:
        """Open passes until the nodes have enough work that none of them has drawn yet.

        refused: whether a node asks that would get nothing otherwise.
        """
        if self.exhausted or not self.acts(now):
            return
        members = self._claims.members()
        usual = mean_speed(members)
        known = any(claim.speed for claim in members)
        # samples that last for twice `ahead_s`; one pass while no speed is known
        enough = 2 * self._config.ahead_s * sum(speed_of(claim, usual) for claim in members) if known else 1.0
        held = sum(claim.held.total for claim in members)
        if held < (enough if refused else enough / 2):
            self._open(math.ceil((enough - held) / self._size), now)

    def audit(self, now: float) -> None:
        """See how far the run is, and deal again what is lost. Called about every `audit_s`."""
        if self.deal.dealer != self._node:
            return
        trained = self._claims.trained()
        floor = self.deal.floor
        if trained and trained.spans[0][0] <= floor:  # all positions are trained up to the end of the first range
            floor = max(floor, min(trained.spans[0][1], self.deal.opened))
        if floor != self.deal.floor:
            self._write(replace(self.deal, floor=floor))
        dealt = Ranges(((floor, self.deal.opened),) if floor < self.deal.opened else ())
        self._missing.seconds = self._doubled.seconds = self._claims.spread_s
        missing = self._missing.look(dealt - trained - self._claims.owned(now), now)
        doubled = self._doubled.look(self._claims.doubled(), now)
        if self.acts(now):
            self._mend(missing, doubled, now)

    def _mend(self, missing: Ranges, doubled: Ranges, now: float) -> None:
        """Deal again what is missing, and let one node drop what it holds if another holds some of it."""
        if missing:
            self._holdings.held |= missing
            self.dealt_again += missing.total
            self._missing.forget(missing)
            self._lapse(claim for claim in self._claims.gone(now) if claim.heir is None)
        if doubled:
            self._lapse([max(self._claims.members(), key=lambda claim: (claim.held & doubled).total)])
            self._doubled.forget(doubled)

    def _lapse(self, claims: Iterable[Claim]) -> None:
        """Ask the nodes of these claims to drop what they hold, in case they still live."""
        lapses = [lapse for claim in claims if (lapse := Lapse(claim.node, claim.number)) not in self.deal.lapses]
        if lapses:
            self._write(replace(self.deal, lapses=(*self.deal.lapses, *lapses)[-MAX_LAPSES:]))

    def _open(self, passes: int, now: float) -> None:
        """Deal the next passes: this node owns their positions until others ask for them."""
        opened = (self.deal.opened // self._size + passes) * self._size
        if self.limit is not None:
            opened = min(opened, self.limit)
        new = Ranges(((self.deal.opened, opened),))
        self._holdings.held |= new - self._claims.trained() - self._claims.owned(now)
        self._write(replace(self.deal, opened=opened))

    def _write(self, deal: Deal) -> None:
        """Store a changed deal under the next number, so that it replaces the earlier one everywhere."""
        self.deal = replace(deal, number=deal.number + 1)
