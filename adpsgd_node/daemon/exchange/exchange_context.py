"""The interface between a node's exchanges and the rest of its daemon."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from adpsgd_node.core.age import FRESH, Staleness
from adpsgd_node.core.exchange.frame import Decline, Open
from adpsgd_node.core.exchange.journal import ExchangeKey
from adpsgd_node.core.exchange.outcome import ReconcileEnd, Role
from adpsgd_node.core.exchange.quarantine import QuarantineStart
from adpsgd_node.core.gain import GainSignal
from adpsgd_node.core.progress import ProgressEntry
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.throttle import UNLIMITED, Throttle
from adpsgd_node.ids import Address, NodeId


class DeclinedError(Exception):
    """Raised inside an admission when the exchange does not take place after all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeContext:
    """Functions of the daemon that exchanges call. None of them blocks."""

    address_of: Callable[[NodeId], Address | None]
    """Returns a member's address; None if it is dead, has left, or was restarted."""
    progress: Callable[[], tuple[ProgressEntry, ...]]
    """Returns updates of the run's counters, to send to the peer."""
    report: Callable[[ExchangeReport], None]
    """Called after each exchange, of either role."""
    poisoned: Callable[[int], None]
    """Called with the index of an own chunk that is not finite."""
    reconciled: Callable[[ReconcileEnd], None]
    """Called when the reconciliation of an interrupted exchange ends, for the metrics."""
    chunks_applied: Callable[[Role, ExchangeKey, int], None] = lambda *_: None
    """Called with the number of chunks of an exchange that stay applied on this side, once that is certain."""
    quarantined: Callable[[QuarantineStart], None] = lambda _: None
    """Called when a peer is put into quarantine."""
    round: Callable[[], int] = lambda: 0
    """Returns this node's round of D-PSGD; 0: none."""
    admission: Callable[[NodeId, int], AbstractAsyncContextManager[bool]] = lambda *_: contextlib.nullcontext(False)
    """Returns a context in which to run the exchange of a peer that is in this round. Entering it waits until the
    exchange may run, and yields whether that took waiting."""
    share: Callable[[NodeId], float] = lambda _: 1.0
    """Returns the scale of the deltas exchanged with a peer: twice its weight, a float32 above 0 and at most 1."""
    keeps_own: Callable[[], bool] = lambda: True
    """Returns whether nodes keep their own buffers in this run; if an earlier release started it, all are averaged."""
    leaving: Callable[[], bool] = lambda: False
    """Returns whether this node is leaving the run."""
    held: Callable[[], bool] = lambda: False
    """Returns whether this node's model must not reach others at present."""
    judge: Callable[[Open], Decline | None] = lambda _: None
    """Returns the answer to an exchange if one of the two models is stale."""
    age: Callable[[NodeId], tuple[int, Staleness]] = lambda _: (0, FRESH)
    """Returns `copied` and `staleness` of an `Open` to a peer."""
    shut_out: Callable[[NodeId], str] = lambda _: ""
    """Returns why there are no exchanges with a peer until it restarts; empty if there are."""
    signal: Callable[[range], GainSignal] = lambda _: GainSignal()
    """Returns what to send for the gain with an exchange of these chunks."""
    throttle: Throttle = UNLIMITED
    """Limits the processor time and the bandwidth of exchanges."""
