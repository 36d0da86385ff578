"""Two nodes of version 0.8.0 divide their steps, and are stopped. Our program finishes their run."""

from __future__ import annotations

import asyncio
import json
import signal
import sys

import pytest

from support.node_process import NodeProcess, Nodes
from support.release_0_3 import SCRIPTS, steps_of
from support.release_0_8 import COMMIT
from support.released import LOAD_LIMIT_S, end_of, released_program

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SCRIPT = str(SCRIPTS / "accumulating.py")
RATE, STEPS = 0.01, 240
"""Those of the script, whose learning rate falls steadily to 0."""


async def start_two(nodes: Nodes, form: str, variables: dict[str, str]) -> list[NodeProcess]:
    started: list[NodeProcess] = []
    for name in "ab":
        seeds = [(await one.up()).self_member.address for one in started]
        options = ["--auto", "--wait-for-nodes=2", "--exchanges-per-step=1", f"--output={nodes.folder / name}"]
        script = [SCRIPT, form, f"../results-{name}"]
        started.append(nodes.start(name, *options, script=script, seeds=seeds, environment=variables))
    return started


@pytest.mark.parametrize("form", ["loop", "trainer"])
async def test_a_run_with_divided_steps_goes_on_with_its_schedule_and_its_optimizer(nodes: Nodes, form: str) -> None:
    earlier = await start_two(nodes, form, {"PYTHONPATH": str(released_program(COMMIT))})
    await earlier[0].until(
        lambda: any(step["rate"] < 0.55 * RATE for step in steps_of(earlier[0])), "half of the run", LOAD_LIMIT_S
    )
    for node in earlier:
        node.signal(signal.SIGTERM)
    assert [await end_of(node) for node in earlier] == [0, 0], earlier[0].text()
    stopped = [steps_of(node)[-1] for node in earlier]
    assert stopped[0]["updates"] > 0.8 * STEPS * (1 - stopped[0]["rate"] / RATE), "the steps were not divided"

    later = await start_two(nodes, form, {})
    assert [await end_of(node) for node in later] == [0, 0], later[0].text()
    first_rates = []
    for node, before in zip(later, stopped, strict=True):
        steps = [step for step in steps_of(node) if step["updates"] > before["updates"]]
        first_rates.append(steps[0]["rate"])
        assert steps[-1]["rate"] < 0.02 * RATE
        assert len(steps) < 0.7 * STEPS
        assert "the experiment has changed" not in node.text()
    assert max(first_rates) == pytest.approx(stopped[0]["rate"], abs=0.05 * RATE)  # one script begins first

    plain = nodes.spawn([sys.executable, SCRIPT, form, "results"], nodes.folder, {"PAUSE_S": "0"})
    assert await asyncio.to_thread(plain.wait) == 0
    alone, *losses = (json.loads((one.folder / "end.json").read_text())["loss"] for one in (nodes, *later))
    assert losses[0] == losses[1] < 1.05 * alone
