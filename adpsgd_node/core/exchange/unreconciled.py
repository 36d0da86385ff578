"""Schedule the questions that reconcile one broken exchange: soon at first, then less often.

A responder that was declared dead may only be frozen, with what it applied still in its memory. So it is given up only
after an hour.
"""

from __future__ import annotations

import math

from adpsgd_node.core.exchange.frame import Reconcile

FIRST_TIMEOUT_S = 3.0
"""Timeout of the first `Reconcile`."""
LARGEST_TIMEOUT_S = 12.0
FIRST_RETRY_S = 0.1
LARGEST_RETRY_S = 5.0
DEAD_LIMIT_S = 3600.0
"""A peer that has been dead for longer is given up. Membership forgets it at about the same time."""
DEAD_RETRY_S = 1.0
"""How often to check whether a dead peer has come back."""


class UnreconciledExchange:
    """A broken exchange that its initiator has to reconcile with the responder, from `now` on."""

    def __init__(self, reconcile: Reconcile, now: float) -> None:
        self.reconcile = reconcile
        self.due = now
        """When to look at this exchange next; infinite while the responder is being asked."""
        self._timeout_s = FIRST_TIMEOUT_S
        self._pause_s = FIRST_RETRY_S
        self._seen_at = now

    def ask(self, now: float) -> float:
        """Record that the responder is alive and asked now; return how long to wait for its answer."""
        self.due, self._seen_at = math.inf, now
        return self._timeout_s

    def unanswered(self, now: float, *, timed_out: bool) -> None:
        """Schedule the next question. timed_out: the time ran out, so a slow responder gets twice as much."""
        if timed_out:
            self._timeout_s = min(LARGEST_TIMEOUT_S, 2 * self._timeout_s)
        self.due, self._pause_s = now + self._pause_s, min(LARGEST_RETRY_S, 2 * self._pause_s)

    def responder_dead(self, now: float) -> bool:
        """Record that the responder is dead according to membership; return whether to give it up."""
        self._timeout_s = FIRST_TIMEOUT_S  # the missing answers may have come from its death, not from slowness
        self.due = now + DEAD_RETRY_S
        return now - self._seen_at > DEAD_LIMIT_S
