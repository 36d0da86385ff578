"""Keep what each node last said about itself (its claim), and find the samples that nobody has, or two have."""

from __future__ import annotations

import itertools
import random
from collections import OrderedDict
from dataclasses import replace

from adpsgd_node.core.dealing.claim import Claim
from adpsgd_node.core.dealing.ranges import Ranges, Span
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

MAX_CLAIMS = 8192
"""Most nodes whose claims are kept, dead ones included. The one that changed longest ago is forgotten first."""
CLAIMS_PER_S = 32
"""About so many claims reach a node in a second, however large the run is."""


class Claims:
    """What all nodes say about themselves (their claims), as far as one has heard, and which nodes are there."""

    def __init__(self, owner: NodeId, late_s: float) -> None:
        self._owner = owner
        self._late_s = late_s
        self._latest: OrderedDict[NodeId, Claim] = OrderedDict()  # the most recently changed last
        self._heard_at: RecentDict[NodeId, float] = RecentDict(MAX_CLAIMS)
        self._boots: dict[str, int] = {owner.name: owner.boot}
        self._live = frozenset({owner})
        self._members: dict[NodeId, Claim] = {}

    @property
    def live(self) -> frozenset[NodeId]:
        """The live members according to membership, with this node."""
        return self._live

    @live.setter
    def live(self, live: frozenset[NodeId]) -> None:
        self._live = live | {self._owner}
        self._members = {
            node: claim for node, claim in self._latest.items() if node in self._live and claim.heir is None
        }

    def hear(self, claim: Claim, now: float) -> bool:
        """Keep a claim if it is newer than the known one; return whether it is."""
        known = self._latest.get(claim.node)
        if known is not None and known.number >= claim.number:
            return False
        self._latest[claim.node] = claim
        self._latest.move_to_end(claim.node)
        self.notice(claim.node, now)
        if claim.heir is not None:
            self._members.pop(claim.node, None)
        elif claim.node in self._live:
            self._members[claim.node] = claim
        self._boots[claim.node.name] = max(claim.node.boot, self._boots.get(claim.node.name, 0))
        if len(self._latest) > MAX_CLAIMS:
            oldest, _ = self._latest.popitem(last=False)
            self._boots.pop(oldest.name, None)
        return True

    def notice(self, node: NodeId, now: float) -> None:
        """Record that this node has just heard of another one, from itself or through others."""
        self._heard_at[node] = now

    def of(self, node: NodeId) -> Claim | None:
        """Return the latest claim of a node; None if nothing was heard of it."""
        return self._latest.get(node)

    def there(self, node: NodeId, now: float) -> bool:
        """Return whether a node is a live member, or was heard of so recently that the list of members may be wrong."""
        claim = self._latest.get(node)
        if node == self._owner:
            return True
        # it was restarted since, or has left
        if node.boot < self._boots.get(node.name, 0) or (claim is not None and claim.heir is not None):
            return False
        return node in self.live or now - self._heard_at.get(node, -self._late_s) < self._late_s

    def others(self, now: float) -> set[NodeId]:
        """Return the other live members; if there are none, the nodes that were heard of recently."""
        for nodes in (self._live, self._latest):
            others = {node for node in nodes if node != self._owner and self.there(node, now)}
            if others:
                return others
        return set()

    def members(self) -> list[Claim]:
        """Return the claims of the live members, without those that have left."""
        return list(self._members.values())

    def freshest(self) -> list[Claim]:
        """Return the `CLAIMS_PER_S` claims of `members` that came last, so that choosing among them has a fixed cost.

        They differ from node to node, so that not all ask the same one.
        """
        if len(self._members) <= CLAIMS_PER_S:
            return self.members()
        latest_first = (claim for node, claim in reversed(self._latest.items()) if node in self._members)
        return list(itertools.islice(latest_first, CLAIMS_PER_S))

    @property
    def spread_s(self) -> float:
        """Time within which the claims of a live node reach all others: `late_s`, and longer in a large run."""
        return self._late_s * max(1.0, len(self._live) / CLAIMS_PER_S)

    def first(self, now: float) -> NodeId:
        """Return the live member that comes first by name."""
        return min(node for node in self._live if self.there(node, now))

    def gone(self, now: float) -> list[Claim]:
        """Return the latest claims of nodes that are dead, were restarted or have left."""
        return [claim for node, claim in self._latest.items() if not self.there(node, now)]

    def trained(self) -> Ranges:
        """Return the positions that some node has trained."""
        return Ranges.of(span for claim in self._latest.values() for span in claim.trained.spans)

    def owned(self, now: float, but: NodeId | None = None) -> Ranges:
        """Return the positions that nodes own which are there (see `there`). but: a node that is left out."""
        spans: list[Span] = []
        for node, claim in self._latest.items():
            if node != but and self.there(node, now):
                spans += claim.held.spans
                spans += claim.kept.spans
        return Ranges.of(spans)

    def doubled(self) -> Ranges:
        """Return the positions that two live members hold."""
        twice: list[Span] = []
        reached = 0
        for start, stop in sorted(span for claim in self.members() for span in claim.held.spans):
            if start < reached:
                twice.append((start, min(stop, reached)))
            reached = max(reached, stop)
        return Ranges.of(twice)

    def sample(self, limit: int, floor: int, rng: random.Random) -> tuple[Claim, ...]:
        """Return up to `limit` claims to pass on: half the most recently changed, the rest at random.

        floor: all samples before it are trained.
        """
        others = [claim for claim in reversed(self._latest.values()) if self._should_pass_on(claim, floor)]
        if len(others) <= limit:
            return tuple(others)
        recent = (limit + 1) // 2
        return (*others[:recent], *rng.sample(others[recent:], limit - recent))

    def settle(self, floor: int) -> None:
        """Forget which node has trained positions below `floor`, as all of these are trained."""
        rest = Ranges(((floor, 1 << 63),))
        for node, claim in self._latest.items():
            if claim.trained.spans and claim.trained.spans[0][0] < floor:
                claim = self._latest[node] = replace(claim, trained=claim.trained & rest)
                if node in self._members:
                    self._members[node] = claim

    def _should_pass_on(self, claim: Claim, floor: int) -> bool:
        """Return whether to pass on a claim of another node: a live member, or one with samples from `floor` on.

        All samples before `floor` are trained. This node's own claim is in each of its messages already.
        """
        relevant = claim.node in self._members or any(
            ranges.spans and ranges.spans[-1][1] > floor for ranges in (claim.held, claim.kept, claim.trained)
        )
        return relevant and claim.node != self._owner
