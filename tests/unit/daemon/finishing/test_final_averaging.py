"""What the end of a run costs, and that the models agree after it, in virtual time."""

from __future__ import annotations

import asyncio
import math

import pytest

from adpsgd_node.core.ending.agreement import PATIENCE_S
from support.final_averaging import TOLERANCE, Run
from support.virtual_clock import in_virtual_time


@pytest.mark.parametrize("count", [2, 4, 8, 32])
@in_virtual_time
async def test_a_power_of_two_of_nodes_needs_one_exchange_for_each_doubling(count: int) -> None:
    ending = await Run(count).end()
    assert ending.most_models == math.log2(count)
    assert ending.widest < 1e-12


@pytest.mark.parametrize("count", [3, 5, 6, 12, 31, pytest.param(1000, marks=pytest.mark.slow)])
@in_virtual_time
async def test_a_node_sends_at_most_20_models_and_200_sketches(count: int) -> None:
    ending = await Run(count).end()
    assert ending.widest <= TOLERANCE
    assert ending.most_models <= 20
    assert ending.most_sketches <= 200


@pytest.mark.parametrize(("count", "outbound_only"), [(2, 1), (4, 3), (5, 2), (8, 4), (13, 9)])
@in_virtual_time
async def test_outbound_only_nodes_agree_too(count: int, outbound_only: int) -> None:
    assert (await Run(count, outbound_only=range(outbound_only)).end()).widest <= TOLERANCE


@pytest.mark.parametrize("topology", ["ring", "exponential", "hypercube"])
@in_virtual_time
async def test_nodes_of_other_topologies_agree_too(topology: str) -> None:
    assert (await Run(7, topology=topology).end()).widest <= TOLERANCE


@pytest.mark.parametrize("seed", range(6))
@in_virtual_time
async def test_models_agree_although_nodes_die_and_join_meanwhile(seed: int) -> None:
    run = Run(12, outbound_only=range(seed % 3), seed=seed)
    for number in range(3):
        await asyncio.sleep(run.rng.uniform(0.0, 12.0))
        run.kill(run.rng.choice(sorted(run.nodes)))
        await asyncio.sleep(run.rng.uniform(0.0, 12.0))
        run.add(f"n000{run.rng.randrange(10)}-{number}")
    assert (await run.end()).widest <= TOLERANCE


@in_virtual_time
async def test_a_dead_partner_that_is_not_noticed_yet_keeps_no_node_from_its_other_partners() -> None:
    run = Run(4)
    run.kill("n0003", noticed=False)
    await asyncio.sleep(PATIENCE_S)
    assert run.nodes["n0002"].models_sent, "its first partner is the dead one, and its second would wait for it"
