"""Run D-PSGD: after each step a node exchanges with all its neighbors, and the next step waits for that.

The exchanges after one step are a *round*. `Rounds` carries out the decisions of `core.algorithms.baselines.d_psgd`,
and releases the trainer after each round.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import struct
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass

from adpsgd_node.core.algorithms.ad_psgd import Activity
from adpsgd_node.core.algorithms.baselines.d_psgd import (
    Action,
    Admit,
    DPsgd,
    Event,
    InboundEnded,
    Mixed,
    OpenRound,
    OutboundEnded,
    ParametersRefused,
    Paused,
    Resumed,
    RoundNeighborRenewed,
    RoundNeighborsChanged,
    RoundRequested,
    RoundStepped,
    Withdrawn,
)
from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.daemon.algorithms.algorithm import Algorithm
from adpsgd_node.daemon.exchange.exchange_context import DeclinedError, Neighborhood, Schedule
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.runtime.driver import Driver
from adpsgd_node.ids import NodeId

MAX_NEIGHBORS = 256
"""Most inbound exchanges of one round; a node with more neighbors declines the others as busy."""


class DPsgdAlgorithm(Algorithm):
    """D-PSGD at one node."""

    steps_wait = True
    gossips = False
    steps_together = True

    def schedule(self, engine: ExchangeIO, begin: Callable[[str], None]) -> Schedule:
        """Return the rounds of this node. `begin` starts an exchange with the neighbor of this name."""
        engine.waits_for_admission, engine.max_inbound = True, MAX_NEIGHBORS
        return Rounds(
            self._context.rng,
            RoundContext(open=begin, freeze=engine.freeze, resume_trainer=self._context.resume_trainer),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundContext:
    """The parts of a node that its rounds use."""

    open: Callable[[str], None]
    """Starts an exchange with the neighbor of this name, and passes its outcome to `Rounds.exchange_ended`."""
    freeze: Callable[[bool], None]
    """True: average the parameters as the trainer last published them, without what exchanges of this round added."""
    resume_trainer: Callable[[int], None]
    """Makes the trainer apply the result of the round after this step, and continue."""


class Rounds(Schedule):
    """The rounds of one node, whose trainer makes steps between `resume` and `pause`."""

    def __init__(self, rng: random.Random, context: RoundContext) -> None:
        self._context = context
        self._weights: Mapping[str, float] = {}
        self._admissions: dict[int, asyncio.Future[None]] = {}
        """Exchanges of peers that wait to be admitted, by ticket; the future is done when the exchange may run."""
        self._tickets = itertools.count(1)
        self._policy = DPsgd(rng)
        self._driver: Driver[Event, Action] = Driver(self._policy, self._carry_out)
        self._closed = False

    def close(self) -> None:
        """Start no more exchanges; admit the peers that wait, so that their exchanges end."""
        self.pause()
        self._driver.close()
        self._closed = True

    def act(self, activity: Activity) -> Activity:
        """Start or end the rounds. While they run, no exchanges with random neighbors take place."""
        if activity is Activity.STEPPING:
            self.resume()
            return Activity.STOPPED
        self.pause()
        # A neighbor may wait until this node opens their exchange, so do not wait for others' steps.
        return Activity.SETTLING if activity is Activity.FOLLOWING else activity

    def resume(self) -> None:
        """Start the rounds: a trainer makes steps from now on."""
        self._context.freeze(True)
        self._driver.post(Resumed())

    def stepped(self, step: int) -> None:
        """Start the round after this step, for which the trainer waits."""
        self._driver.post(RoundStepped(step))

    def pause(self) -> None:
        """End the rounds: no trainer makes steps."""
        self._context.freeze(False)
        self._driver.post(Paused())

    def neighbors_changed(self, neighbors: Callable[[], Neighborhood]) -> None:
        """Update the neighbors. One that refuses exchanges with this node is still listed: it declines when asked."""
        neighborhood = neighbors()
        self._weights = neighborhood.weights
        self._driver.post(
            RoundNeighborsChanged(
                tuple(sorted(neighborhood.weights)), neighborhood.opened_here, neighborhood.never_called
            )
        )

    def neighbor_restarted(self, name: str) -> None:
        """Handle that a neighbor was restarted."""
        self._driver.post(RoundNeighborRenewed(name))

    def parameters_refused(self, name: str) -> None:
        """Handle that a neighbor stopped an exchange early which it had started."""
        self._driver.post(ParametersRefused(name))

    @property
    def round(self) -> int:
        """Number of the present round; 0: none."""
        return self._policy.round

    def exchange_ended(self, peer: str, outcome: Outcome, round_: int) -> None:
        """Handle the end of an exchange that this node started. `round_`: the peer's round; 0: none or not known."""
        self._driver.post(OutboundEnded(peer, outcome, round_))

    @contextlib.asynccontextmanager
    async def admission(self, peer: NodeId, round_: int) -> AsyncIterator[bool]:
        """Wait until an exchange started by a peer in this round may run; run it inside the context.

        Yields whether it had to wait. Raise `DeclinedError` inside if the exchange does not take place after all.
        """
        if self._closed:
            yield False
            return
        ticket = next(self._tickets)
        admitted = self._admissions[ticket] = asyncio.get_running_loop().create_future()
        self._driver.post(RoundRequested(ticket, peer.name, round_))
        try:
            await admitted
        except asyncio.CancelledError:  # the peer is gone; if the ticket is too, the exchange was just admitted
            self._driver.post(
                InboundEnded(ticket, began=False) if self._admissions.pop(ticket, None) is None else Withdrawn(ticket)
            )
            raise
        began = True
        try:
            yield True
        except DeclinedError:
            began = False
            raise
        finally:
            self._driver.post(InboundEnded(ticket, began))

    def share(self, peer: NodeId) -> float:
        """Return twice the peer's weight, rounded to the float32 that is sent to it; 1 if the weight is not known."""
        share: float = struct.unpack("<f", struct.pack("<f", min(1.0, 2.0 * self._weights.get(peer.name, 0.5))))[0]
        return share

    def _carry_out(self, action: Action) -> None:
        """Carry out a decision of `core.algorithms.baselines.d_psgd`."""
        match action:
            case OpenRound(peer):
                self._context.open(peer)
            case Admit(ticket):
                admitted = self._admissions.pop(ticket)
                if not admitted.cancelled():  # else `admission` reports it
                    admitted.set_result(None)
            case Mixed(step):
                self._context.resume_trainer(step)
