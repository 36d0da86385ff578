"""Limit the time that a script spends on agreements: `FREE_S`, plus `SHARE` of its time in training passes.

The *credit* is what is left of that time. One wait takes at most a part of it, so a frozen node leaves enough for later
rounds. A node that cannot afford each round tries only some (`Spacing`), until a round costs less than it earns.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

FREE_S = 5.0
SHARE = 0.05
PLANNED_ROUNDS = 20
"""Rounds for which the credit must last if the link is too slow for what an epoch earns. Most scripts end by then.

A cost that was only measured counts for the next round alone, as a machine that is busy for a while also raises it.
"""
PATIENCE_PART, LIMIT_PART = 0.5, 0.8
"""Parts of the credit beyond a round's usual cost: for the wait for other nodes, and for the whole round."""
TRANSFER_FACTOR, TRANSFER_SLACK_S = 3.0, 2.0
"""The transfer may take so many times its usual time, and so many seconds more."""
MEASURED_ROUNDS = 3
"""The cheapest of so many rounds counts as the usual cost, as a busy machine may delay a single one."""
FORGETTING_PASSES = 10
"""Passes without a try after which these costs are forgotten. A fault or a busy link may have caused them."""
MAX_LEVEL = 56
"""Blocks of 2 ** 56 samples are longer than any run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Allowance:
    """The time limits of one round, in seconds."""

    patience_s: float
    """For the wait for other nodes."""
    transfer_s: float
    """For the transfer, from the moment at which the node has its place."""
    limit_s: float
    """For both together."""


class Spacing:
    """Chooses the positions at which a node tries: the first one in each block of `2 ** level` samples.

    The first position of a large block is also the first of a small one. So nodes that can afford different numbers of
    rounds still meet in those of the most sparing node.
    """

    def __init__(self) -> None:
        self.level = 0
        self._least_level = 0
        self._last = self._interval = 0
        """The position of the latest use, and its distance from the one before."""

    def chooses(self, position: int) -> bool:
        """Note that the script uses its model at a position, and return whether the node tries there."""
        earlier, self._last = self._last, position
        self._interval = max(1, position - earlier)
        return position >> self.level != earlier >> self.level

    @property
    def next_block(self) -> int:
        """The first position that may be chosen after the latest use; 0 if each is."""
        return self.level and ((self._last >> self.level) + 1) << self.level

    def widen(self, *, for_good: bool = False) -> None:
        """Choose about half as many positions."""
        self.level = min(MAX_LEVEL, max(self.level + 1, self._interval.bit_length()))
        self._least_level = self.level if for_good else self._least_level

    def narrow(self) -> None:
        """Choose about twice as many positions."""
        is_each = self.level <= self._interval.bit_length()
        self.level = max(self._least_level, 0 if is_each else self.level - 1)


class WaitBudget:
    """The budget of one script."""

    def __init__(self) -> None:
        self.credit_s = FREE_S
        self.is_suspended = False
        """Whether the node has stopped trying."""
        self.cost_s = 0.0
        """The usual cost of a round without the wait for others, as of the last call of `allow`."""
        self.income_s = 0.0
        """What the last pass has added to the credit."""
        self._costs_s = deque[float](maxlen=MEASURED_ROUNDS)
        self._suspended_passes = 0

    def trained(self, seconds: float) -> None:
        """Count a training pass of this duration."""
        self.income_s = SHARE * seconds
        self.credit_s += self.income_s
        self._suspended_passes = self._suspended_passes + 1 if self.is_suspended else 0
        if self._suspended_passes == FORGETTING_PASSES:
            self._costs_s.clear()

    def spent(self, seconds: float, cost_s: float | None = None) -> None:
        """Count a wait. cost_s: the part that was not a wait for other nodes; None if there was no transfer."""
        self.credit_s -= seconds
        if cost_s is not None:
            self._costs_s.append(cost_s)

    def allow(self, link_s: float, rounds_left: int = PLANNED_ROUNDS) -> Allowance | None:
        """Return the limits of the next round; None if the node is not to try.

        link_s: the time of the transfer, by the speed of exchanges. rounds_left: the rounds that may follow this one.
        """
        measured_s = min(self._costs_s) if len(self._costs_s) == MEASURED_ROUNDS else 0.0
        cost_s = self.cost_s = max(link_s, measured_s)
        spare_s = self.credit_s - cost_s
        if self.is_suspended:
            self.is_suspended = cost_s > self.income_s or spare_s < FREE_S / 2
        else:
            self.is_suspended = spare_s <= max(0.0, link_s - self.income_s) * min(rounds_left, PLANNED_ROUNDS)
        if self.is_suspended:
            return None
        patience_s = min(PATIENCE_PART * spare_s, self.longest_patience_s)
        transfer_s = TRANSFER_FACTOR * cost_s + TRANSFER_SLACK_S
        limit_s = min(cost_s + LIMIT_PART * spare_s, patience_s + transfer_s)
        return Allowance(patience_s=patience_s, transfer_s=transfer_s, limit_s=limit_s)

    @property
    def longest_patience_s(self) -> float:
        """The longest wait for other nodes in one round, however much credit a long run has saved."""
        return PATIENCE_PART * FREE_S + self.income_s

    @property
    def vote_s(self) -> float:
        """How long a script whose early stopping has voted may wait for the votes of the others."""
        return max(0.0, min(LIMIT_PART * self.credit_s, FREE_S + 2 * self.income_s))
