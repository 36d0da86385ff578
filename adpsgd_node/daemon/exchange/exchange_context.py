"""Define the interfaces between a node's exchanges and the rest of its daemon.

Exchanges call the daemon through `ExchangeContext`. An algorithm controls through `Schedule` when the node exchanges
during training, and the final averaging through `Ending` after it. `wait_for_recent_parameters` lets an exchange start
with parameters that are at most a few steps old.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from adpsgd_node.core.age import FRESH, Staleness
from adpsgd_node.core.algorithms.ad_psgd import Activity
from adpsgd_node.core.exchange.frame import Decline, Open, Outcome, ReconcileEnd, Role
from adpsgd_node.core.exchange.journal import ExchangeKey
from adpsgd_node.core.exchange.quarantine import QuarantineStart
from adpsgd_node.core.gain.signal import GainSignal
from adpsgd_node.core.membership.member import Member
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.throttle import UNLIMITED, Throttle
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.header import STEP_SECONDS_ENTRIES

MAX_STEPS = 4
"""Most trainer steps to wait for: the trainer publishes at the end of a step, and copies during the next."""
MAX_WAIT_S = 2.0
POLL_INTERVAL_S = 0.002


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
    chunks_answered: Callable[[Mapping[str, int]], None] = lambda _: None
    """Called after an exchange that this node started, with the number of its chunks by their encoding."""
    quarantined: Callable[[QuarantineStart], None] = lambda _: None
    """Called when a peer is put into quarantine."""
    round: Callable[[], int] = lambda: 0
    """Returns this node's round of D-PSGD; 0: none."""
    admission: Callable[[NodeId, int], AbstractAsyncContextManager[bool]] = lambda *_: contextlib.nullcontext(False)
    """Returns a context in which to run the exchange of a peer that is in this round. Entering it waits until the
    exchange may run, and yields whether that took waiting."""
    share: Callable[[NodeId], float] = lambda _: 1.0
    """Returns the scale of the deltas exchanged with a peer: twice its weight, a float32 above 0 and at most 1."""
    pardoned: Callable[[], None] = lambda: None
    """Called when a peer's quarantine ends early."""
    keeps_own: Callable[[], bool] = lambda: True
    """Returns whether nodes keep their own buffers in this run (`Buffers.OWN`)."""
    leaving: Callable[[], bool] = lambda: False
    """Returns whether this node is leaving the run."""
    held: Callable[[], bool] = lambda: False
    """Returns whether this node's model must not reach others at present."""
    judge: Callable[[Open], Decline | None] = lambda _: None
    """Returns the answer to an exchange if one of the two models is stale."""
    age: Callable[[NodeId], tuple[int, Staleness]] = lambda _: (0, FRESH)
    """Returns `copied` and `staleness` of an `Open` to a peer."""
    signal: Callable[[range], GainSignal] = lambda _: GainSignal()
    """Returns what to send for the gain with an exchange of these chunks."""
    throttle: Throttle = UNLIMITED
    """Limits the processor time and the bandwidth of exchanges."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Neighborhood:
    """The present neighbors of a node in the topology."""

    weights: Mapping[str, float]
    """Each neighbor's weight in the average over all; neighbors with which exchanges are paused are left out."""
    opened_here: frozenset[str]
    """Neighbors with which this node starts the exchanges, not they."""
    never_called: frozenset[str]
    """Neighbors that accept no connections (outbound-only), so they start all their exchanges."""


class Schedule:
    """The schedule of AD-PSGD: each step may start an exchange with a random neighbor, which answers at any time.

    Other algorithms override the methods, which do nothing here.
    """

    @property
    def round(self) -> int:
        """Number of the present round; 0: none."""
        return 0

    def act(self, activity: Activity) -> Activity:
        """Handle a change of the node's activity; return the activity for exchanges with random neighbors."""
        return activity

    def neighbors_changed(self, neighbors: Callable[[], Neighborhood]) -> None:
        """Handle a possible change of the neighbors."""

    def neighbor_restarted(self, name: str) -> None:
        """Handle that a neighbor was restarted."""

    def stepped(self, step: int) -> None:
        """Handle that the trainer waits after this step for the daemon's part."""

    def exchange_ended(self, peer: str, outcome: Outcome, round_: int) -> None:
        """Handle the end of an exchange that this schedule started. `round_`: the peer's; 0: none or not known."""

    def parameters_refused(self, name: str) -> None:
        """Handle that a neighbor stopped an exchange early which it had started."""

    def admission(self, peer: NodeId, round_: int) -> AbstractAsyncContextManager[bool]:
        """Return a context in which to run a peer's exchange; entering it waits until the exchange may run, and yields
        whether that took waiting.
        """
        return contextlib.nullcontext(False)

    def share(self, peer: NodeId) -> float:
        """Return the scale of the deltas exchanged with a peer: 1 moves both models to the middle."""
        return 1.0

    def close(self) -> None:
        """Start no more exchanges."""


class Ending:
    """Directs the exchanges of a node that makes no steps. `daemon/finishing/final_averaging.py` overrides the methods,
    which do nothing here.
    """

    def topology_changed(self, names: Sequence[str], *, complete: bool) -> None:
        """Handle that these nodes hold the model. complete: whether the topology is the complete graph."""

    def attempt(self) -> Callable[[], None]:
        """Handle that an exchange is about to start; return what to call if it fails."""
        return lambda: None

    async def instead_of_exchange(self, member: Member, address: Address) -> Outcome | None:
        """Compare this node's model with a neighbor's; return why no exchange should follow, or None."""
        return None

    def in_a_row(self, peer: NodeId) -> int:
        """Return the number of final exchanges with this peer since one with another."""
        return 0

    def averaged(self, report: ExchangeReport) -> None:
        """Record an exchange, of either role, that has moved the model."""


async def wait_for_recent_parameters(model_buffer: ModelBuffer) -> None:
    """Wait until the trainer has published recent values of the chunks that an exchange reads first, if they are old.

    Later chunks are requested as they are read. Gives up after a while, as an exchange is correct with old values too.
    """
    while model_buffer.process_slots():  # noqa: ASYNC110 - takes in published chunks, in turn with other tasks
        await asyncio.sleep(0)
    first = model_buffer.first_read
    if not model_buffer.stale(first):
        return
    model_buffer.request_publication(first)
    header, loop = model_buffer.header, asyncio.get_running_loop()
    step_s = float(header.step_seconds[header.step % STEP_SECONDS_ENTRIES])
    until = loop.time() + min(MAX_WAIT_S, MAX_STEPS * step_s + POLL_INTERVAL_S)
    while model_buffer.stale(first) and loop.time() < until:  # noqa: ASYNC110 - it is another process that publishes
        await asyncio.sleep(POLL_INTERVAL_S)  # poll: a change in shared memory wakes no task
