"""Decide after how many steps a node starts its next exchange: as the user asks, or by `core/gain/interval.py`."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable

from adpsgd_node.core.exchange.pacing import Countdown, ScriptCost, Spent
from adpsgd_node.core.gain.interval import Link
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.exchange.traffic import Traffic
from adpsgd_node.daemon.gain.meter import GainMeter


class Frequency:
    """How often one node exchanges during training."""

    def __init__(
        self,
        config: ExchangeConfig,
        rng: random.Random,
        meter: GainMeter | None = None,
        lost_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """`lost_s` returns the time that the script has lost to exchanges so far."""
        self._asked = config.exchanges_per_step
        self._fraction = config.exchange_fraction
        self.at_once = max(1.0, self._asked or 1.0)
        """Exchanges to start each time that the countdown ends."""
        self._traffic = Traffic(config)
        self._meter = meter
        self._lost_s = lost_s
        self._countdown = Countdown(rng)
        self._countdown.interval = self.at_once / (self._asked or 1.0)
        self._cost = ScriptCost()
        self._steps = self._exchanges = 0.0
        """Steps and exchanges since this node was last alone; a partial exchange counts in proportion."""

    @property
    def chosen(self) -> bool:
        """Whether the node chooses the interval. Without the gain, nothing would make up for a longer one."""
        return self._asked is None and self._meter is not None and self._meter.in_use

    @property
    def exchanges_per_step(self) -> float:
        """The exchanges that this node starts for each step, at most."""
        return self.at_once / self._countdown.interval

    @property
    def steps_left(self) -> int:
        """Steps until the next exchange is due, at least 1."""
        return self._countdown.steps_left

    def stepped(self, steps: float) -> int:
        """Count steps, and return how often the countdown has ended in them."""
        self._steps += steps
        return self._countdown.stepped(steps)

    def answered(self) -> None:
        """Record that a peer has started an exchange. A number that the user has asked for counts only own ones."""
        if self.chosen:
            self._countdown.answered()

    def allowance(self, *, local: bool) -> float:
        """Return the bytes for each value that the exchange which starts may send. local: where its peer is."""
        if self._meter is None or not self.chosen:
            return math.inf
        interval = self._countdown.interval / self._fraction
        return self._traffic.allowance(interval, local=local)

    def reserve_for_agreements(self, value_bytes: float, elements: int, steps: int) -> bool:
        """Let agreements take so many bytes for each value in `steps` steps; return whether the budget allows that."""
        if self._meter is None or not self.chosen:
            return True
        return self._traffic.reserve(value_bytes, elements, steps, divided=self._meter.controller.divisor > 1)

    def sent_for_agreement(self, sent_bytes: int) -> None:
        self._traffic.count(sent_bytes)

    def averaged(self, elements: int, bytes_sent: int = 0) -> None:
        """Record an exchange of either role, and choose the interval. elements: number of values in the model."""
        if (meter := self._meter) is None:
            return
        if not self.chosen:
            self._countdown.interval = self.at_once / (self._asked or 1.0)
            meter.controller.link = Link(fixed_interval=self._countdown.interval / self._fraction)
            return
        self._exchanges += self._fraction
        now = asyncio.get_running_loop().time()
        self._traffic.sent(bytes_sent, now, self._steps, elements)
        self._cost.update(Spent(seconds=now, lost_s=self._lost_s(), steps=self._steps, exchanges=self._exchanges))
        meter.count()
        meter.controller.link = Link(
            cost=self._cost.steps,
            steps=self._steps,
            elements=elements,
            value_bytes=self._traffic.value_bytes(elements),
            metered=self._traffic.metered,
        )
        self._countdown.interval = max(1.0, self._fraction * meter.controller.interval())

    def restart(self) -> None:
        """Begin again with frequent exchanges, as this node has trained alone, or its script has restarted."""
        self._steps = self._exchanges = 0.0
        self._cost.restart()
