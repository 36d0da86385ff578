"""A node that sends what is not finite, or far too large, is left alone by the others, who train on unharmed."""

from __future__ import annotations

import itertools
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.errors import DisagreementError
from adpsgd_node.wire.admin import Status
from support import lying_node
from support.http_page import page
from support.node_process import NodeProcess, Nodes, relative_distance, trainer

pytestmark = pytest.mark.slow

LYING = (str(Path(lying_node.__file__)),)
NAMES = ("n0", "n1", "n2")
OFFENDER = "n3"
TOLERANCE = 1e-3
GOOD_ERROR = 0.05
"""Relative distance to the true line; an honest run ends far below, and one average with the offender far above it."""


async def _start(nodes: Nodes, *script: str, lie: str = "", epochs: int = 40) -> tuple[list[NodeProcess], NodeProcess]:
    """Start three honest nodes and one that will offend."""
    options = [f"--epochs={epochs}"]
    honest = await nodes.start_run(*NAMES, options=options)
    seed = (await honest[0].up()).self_member.address
    offender = nodes.start(
        OFFENDER,
        *options,
        seeds=[seed],
        script=trainer(*script),
        program=LYING if lie else (),
        environment={lying_node.VARIABLE: lie} if lie else {},
    )
    return honest, offender


def _quarantine(status: Status) -> str:
    return next((entry.quarantine for entry in status.members if entry.member.name == OFFENDER), "")


async def _is_quarantined(node: NodeProcess, reason: str, words: str) -> None:
    """Wait until the node says that it leaves the offender alone: in its status, its metrics and its log."""
    status = await node.wait_for(lambda status: words in _quarantine(status), f"quarantine for {words}")
    metrics = await page(status.http_address, "/metrics")
    assert "adpsgd_quarantined_peers 1.0" in metrics
    assert f'adpsgd_quarantines_total{{reason="{reason}"}} 1.0' in metrics
    lines = [line for line in node.text().splitlines() if f"does not average with {OFFENDER} for 30 s" in line]
    assert len(lines) == 1
    assert f"peer={OFFENDER} " in lines[0]
    assert f"reason={reason}" in lines[0]
    assert "quarantine_s=30" in lines[0]


async def _finish_unharmed(honest: list[NodeProcess]) -> None:
    for node in honest:
        assert await node.ended() == 0, node.text()
        assert "final models" not in node.text(), node.text()
    weights = [read_tensors(node.model)["weight"] for node in honest]
    assert max(relative_distance(one, two) for one, two in itertools.combinations(weights, 2)) <= TOLERANCE
    assert max(_error(node) for node in honest) < GOOD_ERROR


def _error(node: NodeProcess) -> float:
    """Return how far the written model is from the line that all nodes fit."""
    weight = read_tensors(node.model)["weight"]
    return relative_distance(np.random.default_rng(1).standard_normal(len(weight)).astype(np.float32), weight)


async def test_a_node_that_sends_nan_is_quarantined_and_the_others_finish_unharmed(nodes: Nodes) -> None:
    honest, offender = await _start(nodes, lie="nan:20")
    for node in honest:
        await _is_quarantined(node, "non_finite", "NaN or infinite values")
    told = await offender.wait_for(lambda status: status.problem, "a problem")
    assert "will not average with it" in told.problem
    assert told.self_member.phase is Phase.TRAINING, "its own parameters are fine: only what it sends is not"
    await _finish_unharmed(honest)


async def test_a_node_whose_values_are_a_hundred_times_too_large_is_quarantined_and_the_others_finish_unharmed(
    nodes: Nodes,
) -> None:
    honest, offender = await _start(nodes, "--swell-at=100", "--lr=0")
    for node in honest:
        await _is_quarantined(node, "norm_jump", "times as large as expected")
    told = await offender.wait_for(lambda status: status.problem, "a problem")
    assert "expected" in told.problem
    assert "restart this node" in told.findings[0].remedy
    await _finish_unharmed(honest)
    assert await offender.ended() == DisagreementError.exit_code, offender.text()
    assert "this node could not average its model with" in offender.last_error()
