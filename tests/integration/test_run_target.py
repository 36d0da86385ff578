"""A run has one target, whoever is ready first and whoever names it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from adpsgd_node.checkpoint.model_file import read_metadata
from support.node_process import NodeProcess, Nodes, let_begin, trainer

pytestmark = pytest.mark.extended


async def start_in_turn(
    nodes: Nodes, options: dict[str, Sequence[str]], scripts: dict[str, Sequence[str]]
) -> dict[str, NodeProcess]:
    """Start nodes in the order of `options`, the first being everyone's seed."""
    seeds: list[str] = []
    for name, given in options.items():
        node = nodes.start(name, *given, script=[*trainer(), *scripts.get(name, ())], seeds=seeds)
        seeds = seeds or [(await node.up()).self_member.address]
    return nodes.started


def samples_of(node: NodeProcess) -> int:
    return int(read_metadata(node.model)["samples"])


@pytest.mark.slow
@pytest.mark.parametrize(("asked", "order"), [("--samples=1600", "ba"), ("--epochs=2", "ab")])
async def test_a_node_gives_its_target_to_the_run_long_before_its_script_is_there(
    nodes: Nodes, order: str, asked: str
) -> None:
    loaded, told = nodes.folder / "a-has-its-model", nodes.folder / "b-knows-the-target"
    options = {name: [asked] if name == "a" else [] for name in order}
    started = await start_in_turn(nodes, options, {"a": [f"--attach-when={loaded}"], "b": [f"--start-when={told}"]})
    await started["b"].wait_for(lambda s: s.samples_target == 1600, "the target")
    told.touch()
    await started["b"].says("waits for other nodes that still need its model")
    loaded.touch()
    assert await asyncio.gather(*(node.ended() for node in started.values())) == [0, 0]
    assert [samples_of(node) // 100 for node in started.values()] == [16, 16]


async def test_a_target_that_the_run_has_passed_ends_it_in_good_order(nodes: Nodes) -> None:
    started = await start_in_turn(nodes, {"b": [], "c": []}, {})
    before = await started["c"].wait_for(lambda s: s.samples_total > 1000, "some training")
    seeds = [before.self_member.address]
    nodes.start("a", "--samples=800", seeds=seeds)
    assert await asyncio.gather(*(node.ended() for node in nodes.started.values())) == [0, 0, 0]
    assert min(samples_of(node) for node in nodes.started.values()) >= 1000


@pytest.mark.slow
@pytest.mark.parametrize("first", ["large", "small"])
async def test_of_two_targets_one_holds_and_the_other_node_says_so_before_its_script_steps(
    nodes: Nodes, first: str
) -> None:
    options = {"small": ["--samples=1600"], "large": ["--samples=2400"]}
    gate = nodes.folder / "both-have-joined"
    order = sorted(options, key=lambda name: name != first)
    scripts = {name: [f"--start-when={gate}"] for name in order}
    started = await start_in_turn(nodes, {name: options[name] for name in order}, scripts)
    for node in started.values():
        await node.wait_for(lambda s: len([e for e in s.members if e.member.phase.name == "TRAINING"]) == 2, "both")
    told = [name for name, node in started.items() if "but the target of the run is" in node.text()]
    targets = {(await node.status()).samples_target for node in started.values()}
    assert (told, targets) == ([order[1]], {1600 if first == "small" else 2400})
    gate.touch()
    assert await asyncio.gather(*(node.ended() for node in started.values())) == [0, 0]


@pytest.mark.slow
async def test_a_finished_run_goes_on_to_a_larger_target_that_one_of_its_nodes_has(nodes: Nodes) -> None:
    """The other, started again with its old options, takes part instead of having nothing to do."""

    async def train(**samples: int) -> dict[str, NodeProcess]:
        gate = nodes.folder / f"both-have-the-model-for-{samples['a']}"
        options = {name: [f"--samples={count}", f"--output={nodes.folder / name}"] for name, count in samples.items()}
        started = await start_in_turn(nodes, options, {name: [f"--start-when={gate}"] for name in samples})
        await let_begin(started.values(), gate)
        assert await asyncio.gather(*(node.ended() for node in started.values())) == [0, 0]
        return started

    await train(a=800, b=800)
    longer = await train(a=2400, b=800)
    for name in "ab":
        assert int(read_metadata(nodes.folder / name / "model.safetensors")["samples"]) >= 2400
    assert "options ask for 800 samples, but the target of the run is 2400 samples" in longer["b"].text()
