"""How often a node starts exchanges: as the user asks, once per step without the gain, or as often as it pays."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import pytest

from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.exchange.frequency import Frequency
from support.controllers import controller_among
from support.virtual_clock import in_virtual_time

STEP_S = 0.01


class Node:
    """One of two nodes. It starts all exchanges, and each costs its script `cost` steps."""

    def __init__(self, cost: float = 2.0, **settings: float) -> None:
        controller = controller_among(2)
        self.meter = SimpleNamespace(controller=controller, in_use=True, count=lambda: None)
        for _ in range(100):
            controller.estimates.compared(0.1, 10)
        controller.estimates.interval.steps = 20
        self._cost, self._lost_s = cost, 0.0
        self.frequency = Frequency(ExchangeConfig(**settings), random.Random(0), self.meter, lambda: self._lost_s)

    async def train(self, steps: int) -> float:
        """Make steps, and return the exchanges that were started in them."""
        started = 0.0
        for _ in range(steps):
            due = self.frequency.stepped(1)
            self._lost_s += due * self._cost * STEP_S
            await asyncio.sleep(STEP_S * (1 + due * self._cost))
            if due:
                started += self.frequency.at_once
                self.frequency.averaged(elements=1000)
        return started


@in_virtual_time
async def test_costly_exchanges_become_rare_and_cheap_ones_stay_frequent() -> None:
    costly, cheap, partial = Node(), Node(cost=0.0), Node(exchange_fraction=0.25)
    for node in (costly, cheap, partial):
        await node.train(600)
    assert await costly.train(200) == 10
    assert await cheap.train(200) >= 40
    assert await partial.train(200) == 40, "each part of the model has the interval"


@pytest.mark.parametrize("asked", [0.1, 1.0, 2.5])
@in_virtual_time
async def test_a_node_starts_as_many_exchanges_as_the_user_asks_whatever_it_answers(asked: float) -> None:
    node = Node(exchanges_per_step=asked)
    node.frequency.answered()
    assert await node.train(600) == 600 * asked
    assert (node.frequency.exchanges_per_step, node.frequency.chosen) == (asked, False)


@in_virtual_time
async def test_without_the_gain_each_step_starts_an_exchange() -> None:
    node = Node()
    await node.train(600)
    node.meter.in_use = False
    await node.train(20)
    node.frequency.answered()
    assert await node.train(100) == 100


@in_virtual_time
async def test_after_a_restart_exchanges_are_frequent_again() -> None:
    node = Node()
    await node.train(600)
    node.frequency.restart()
    await node.train(20)
    assert await node.train(10) == 10
