"""All nodes end with the model of the run's best evaluation, whoever made it, stops first, or is gone by then."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from adpsgd_node.checkpoint.models.best_file import BEST_FILE
from adpsgd_node.checkpoint.run_file import read_run
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.errors import NameInUseError
from support import evaluating_trainer
from support.command import command
from support.node_process import NodeProcess, Nodes, phase_of

pytestmark = pytest.mark.extended

SCRIPT = str(Path(evaluating_trainer.__file__))


async def start(nodes: Nodes, scripts: list[tuple[str, ...]], *options: str) -> list[NodeProcess]:
    group: list[NodeProcess] = []
    seeds: list[str] = []
    for index, arguments in enumerate(scripts):
        node = nodes.start(f"n{index}", *options, seeds=seeds, script=[SCRIPT, *arguments])
        seeds = seeds or [(await node.up()).self_member.address]
        group.append(node)
    return group


def content(path: Path) -> dict[str, bytes]:
    return {name: value.tobytes() for name, value in load_file(path).items()}


def known_best(node: NodeProcess) -> list[str]:
    record = read_run(node.folder / "out")
    return [] if record is None else [best.node for best in record.state.best]


async def assert_all_have(best: Path, group: list[NodeProcess]) -> None:
    for node in group:
        assert await node.ended() == 0, node.text()
        assert content(node.model) == content(best), node.name


@pytest.mark.slow
@pytest.mark.parametrize(
    "losses",
    [
        (2.0, 1.0, 3.0),
        (None, 1.0, None),
        (float("nan"), 1.0, 2.0),
    ],
)
async def test_all_take_the_model_of_the_best_evaluation(nodes: Nodes, losses: tuple[float | None, ...]) -> None:
    scripts = [() if loss is None else (f"--loss={loss}",) for loss in losses]
    group = await start(nodes, scripts, "--samples=12000")
    owner = group[losses.index(1.0)]
    await assert_all_have(owner.folder / "out" / BEST_FILE, group)


@pytest.mark.slow
async def test_when_the_best_node_is_dead_the_best_that_is_left_is_taken_and_said(nodes: Nodes) -> None:
    first, second, best = await start(nodes, [("--loss=3",), ("--loss=2",), ("--loss=1",)], "--samples=30000")
    await best.says("evaluated, kept: True")
    await second.says("evaluated, kept: True")
    for node in (first, second):  # which write down what they know of the run
        await node.until(lambda node=node: "n2" in known_best(node), "news of the best evaluation")
    best.signal(signal.SIGKILL)
    await first.sees("n2", MemberState.DEAD)
    await assert_all_have(second.folder / "out" / BEST_FILE, [first, second])
    assert "n2 had the run's best model, but cannot send this model" in first.text()


@pytest.mark.slow
async def test_an_outbound_only_node_keeps_its_name_and_is_in_the_export_and_the_result(nodes: Nodes) -> None:
    far = "--samples=100000000"
    group = await start(nodes, [("--loss=2",), ()], far)
    seeds, behind_router = [(await group[0].up()).self_member.address], ["--outbound-only", "--advertise=127.0.0.1:1"]
    home = nodes.start("home", far, *behind_router, seeds=seeds, script=[SCRIPT, "--loss=1"])
    await home.says("evaluated, kept: True")
    await group[0].wait_for(lambda s: phase_of(s, "home") is phase_of(s, "n1") is Phase.TRAINING, "all training")
    await group[0].training()

    exported = await command(nodes.runtime, "export", "n0", cwd=group[0].folder)
    assert "averaged 3 models" in exported.stderr

    second = nodes.start("home", far, *behind_router, seeds=seeds, script=[SCRIPT], runtime="elsewhere")
    assert await second.ended() == NameInUseError.exit_code, second.text()

    await home.end_run_soon()
    await assert_all_have(home.folder / "out" / BEST_FILE, [*group, home])


@pytest.mark.slow
@pytest.mark.parametrize("hidden", ["", "leaver", "stayer"])
async def test_a_node_that_stops_hands_its_best_model_to_one_that_stays(nodes: Nodes, hidden: str) -> None:
    far, behind_router = "--samples=100000000", ["--outbound-only", "--advertise=127.0.0.1:1"]
    group: dict[str, NodeProcess] = {}
    for name in sorted(("leaver", "stayer"), key=hidden.__eq__):
        seeds = [(await node.up()).self_member.address for node in group.values()]
        script = [SCRIPT, "--loss=1" if name == "leaver" else "--loss=2"]
        group[name] = nodes.start(name, far, *(behind_router if name == hidden else ()), seeds=seeds, script=script)
    leaver, stayer = group["leaver"], group["stayer"]
    for node in (leaver, stayer):
        await node.says("evaluated, kept: True")
    await leaver.wait_for(lambda s: phase_of(s, "stayer") is Phase.TRAINING, "both training")
    leaver.signal(signal.SIGTERM)
    await leaver.ended()
    assert "stayer has this node's best model" in leaver.text()

    await stayer.end_run_soon()
    await assert_all_have(leaver.folder / "out" / BEST_FILE, [stayer])
    assert "cannot send" not in stayer.text()
