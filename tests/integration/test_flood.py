"""A quick part of `make fuzz`: a node that trains is sent all kinds of wrong messages, and trains on."""

from __future__ import annotations

from pathlib import Path

import pytest
from fuzz.flood import GROWTH, flood_a_run

from support.node_process import node_group

pytestmark = pytest.mark.extended


@pytest.mark.timeout(300)
async def test_node_does_not_mind_wrong_messages(tmp_path: Path) -> None:
    async with node_group(tmp_path) as nodes:
        outcome = await flood_a_run(nodes, 10_000, seed=1)
    print(outcome)
    assert outcome.memory_grew < GROWTH
    assert outcome.steps > 0
    assert set(outcome.codes) >= {"OK", "INVALID_ARGUMENT"}
