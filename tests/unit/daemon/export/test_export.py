"""An export is taken out of a run in which everything moves, and nothing is counted twice or lost."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.export.export import HOLD_PART, TOLD_PART, Average
from adpsgd_node.daemon.export.snapshot_server import STEP_PART
from adpsgd_node.errors import ExportError
from adpsgd_node.model_buffer import Layout
from adpsgd_node.net.transport import Stream
from support.export_group import ExportGroup, ExportingNode

pytestmark = pytest.mark.extended

LONG_S = 60.0
TOLERANCE = 1e-5
"""Of sums of some thousand fp32 additions; an exchange that was caught half-way would move the mean by 1e-2."""


@pytest.fixture
async def group(tmp_path: Path) -> AsyncIterator[ExportGroup]:
    made = ExportGroup(tmp_path)
    yield made
    await made.close()


async def exchanged(*nodes: ExportingNode) -> None:
    """Wait until each of them has made some more exchanges."""
    before = [len(each.node.reports) for each in nodes]
    async with asyncio.timeout(LONG_S):
        while any(len(each.node.reports) < count + 5 for each, count in zip(nodes, before, strict=True)):
            await asyncio.sleep(0.001)  # between two looks


def skip_time(seconds: float) -> None:
    """Set the clock of this test's event loop forward."""
    loop = asyncio.get_running_loop()
    now = loop.time
    loop.time = lambda: now() + seconds


@pytest.mark.slow
async def test_no_exchange_is_caught_half_way(group: ExportGroup, tmp_path: Path) -> None:
    nodes = [await group.add(f"n{number}") for number in range(4)]
    group.start()
    for attempt in range(5):
        await exchanged(*nodes)
        path = tmp_path / f"{attempt}.safetensors"
        exported = await group.export(nodes[attempt % 4]).run(path, LONG_S)
        assert [part.name for part in exported.parts] == ["n0", "n1", "n2", "n3"]
        assert exported.absences == ()
        expected = np.mean([each.ledgers[-1] for each in nodes], axis=0)
        (weight,) = read_tensors(path).values()
        assert float(np.abs(weight - expected[: weight.size]).max()) < TOLERANCE
    await exchanged(*nodes)
    assert not any(each.standstill.active for each in nodes)


@pytest.mark.parametrize("outbound_only", [False, True])
async def test_no_node_is_left_out(group: ExportGroup, outbound_only: bool) -> None:
    asked, other = await group.add("n0"), await group.add("n1", outbound_only=outbound_only)
    group.start()
    exported = await group.export(asked).run(None, LONG_S)
    assert [part.name for part in exported.parts] == ["n0", "n1"]
    assert exported.absences == ()
    await exchanged(asked, other)


async def test_one_that_does_not_answer_is_waited_for_no_longer_than_it_lives(group: ExportGroup) -> None:
    reached = asyncio.Event()

    async def freeze(stream: Stream) -> None:
        reached.set()
        await asyncio.sleep(LONG_S)  # it never answers

    asked, other = await group.add("n0"), await group.add("n1")
    frozen = await group.add("frozen", serve=freeze)
    group.start()
    running = asyncio.create_task(group.export(asked).run(None, 10 * LONG_S))
    async with asyncio.timeout(LONG_S):
        await reached.wait()
    group.die(frozen)
    async with asyncio.timeout(LONG_S):
        exported = await running
    assert [part.name for part in exported.parts] == ["n0", "n1"]
    assert [name for name, _ in exported.absences] == ["frozen"]
    await exchanged(asked, other)


async def test_a_script_that_ends_no_step_is_left_out_and_holds_up_nobody(group: ExportGroup) -> None:
    asked, other = await group.add("n0"), await group.add("n1")
    group.start()
    other.hangs, other.node.model_buffer.header.busy = True, "validation"
    running = asyncio.create_task(group.export(asked).run(None, 10 * LONG_S))
    async with asyncio.timeout(LONG_S):
        while not (other.node.model_buffer.header.pause and asked.ledgers and not asked.standstill.active):
            await asyncio.sleep(0.001)  # until only the copy of n1 is missing
    skip_time(10 * LONG_S * HOLD_PART * TOLD_PART * STEP_PART)
    exported = await running
    assert [part.name for part in exported.parts] == ["n0"]
    ((name, why),) = exported.absences
    assert name == "n1"
    assert why.startswith("its script finished no step within")
    assert why.endswith("busy with validation: run the export again with a larger --timeout")
    await exchanged(asked, other)


async def test_two_exports_of_one_node_do_not_mix(group: ExportGroup) -> None:
    asked = await group.add("n0")
    await group.add("n1")
    group.start()
    first = asyncio.create_task(group.export(asked).run(None, LONG_S))
    while not asked.standstill.active:
        await asyncio.sleep(0)  # lets the others run
    with pytest.raises(ExportError, match="another export is already running"):
        await group.export(asked).run(None, LONG_S)
    assert len((await first).parts) == 2


async def test_who_gives_up_lets_all_go_on(group: ExportGroup) -> None:
    nodes = [await group.add(f"n{number}") for number in range(3)]
    group.start()
    running = asyncio.create_task(group.export(nodes[0]).run(None, LONG_S))
    async with asyncio.timeout(LONG_S):
        while not nodes[1].standstill.active:
            await asyncio.sleep(0)  # lets the others run
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    await exchanged(*nodes)
    assert [path.name for path in nodes[0].around.output.iterdir()] == []


def test_buffers_of_each_nodes_own_are_those_of_the_node_that_is_asked() -> None:
    specs = [
        TensorSpec("weight", (20,), "float32", Segment.PARAMETERS),
        TensorSpec("running_mean", (3,), "float32", Segment.BUFFERS),
        TensorSpec("bank", (40,), "float32", Segment.BUFFERS),
    ]
    layout = Layout.build(specs, 64)
    average = Average(layout, np.full(layout.elements, 1.0, np.float32), own=[2])
    for value in (3.0, 8.0):
        average.add(io.BytesIO(np.full(layout.elements, value, np.float32).tobytes()))
    values = np.concatenate([average.mean(chunk) for chunk in range(len(layout.chunks))])
    found = {each.spec.name: set(values[each.start : each.stop].tolist()) for each in layout.placements}
    assert found == {"weight": {4.0}, "running_mean": {4.0}, "bank": {1.0}}
