"""The demo's parts: its plan, its ports, its records, and its verdict over what the nodes wrote."""

from __future__ import annotations

import asyncio
import dataclasses
import io
import json
import math
import os
import signal
import socket
import sys
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from rich.console import Console

from adpsgd_cli.demo.cluster import Cluster, NodeProcess, free_ports
from adpsgd_cli.demo.command import cancel_on_signal
from adpsgd_cli.demo.history import ProgressHistory, draw
from adpsgd_cli.demo.plan import DemoPlan
from adpsgd_cli.demo.run import MAX_STARTS, ClusterRun
from adpsgd_cli.demo.verdict import format_result, read_result, relative_distance, summarize, widest_distance
from adpsgd_cli.demo.view import View, table
from adpsgd_node.core.membership.member import Member
from adpsgd_node.errors import AdpsgdError, BindError
from adpsgd_node.ids import NodeId
from adpsgd_node.wire.admin import Status
from support.status import example_status
from support.stored_tensors import StoredTensor, write_model


def status_of(name: str, **changes: object) -> Status:
    own = example_status().self_member
    member = Member(NodeId(name, 1), own.address, own.incarnation, own.state, own.phase)
    return dataclasses.replace(example_status(), self_member=member, **changes)  # type: ignore[arg-type]


async def sleeping_node(name: str, folder: Path) -> NodeProcess:
    """A node as the demo sees it: a process in a session of its own, here one that only sleeps."""
    process = await asyncio.create_subprocess_exec(  # it outlives the test unless it is killed
        sys.executable, "-c", "import time; time.sleep(60)", start_new_session=True
    )
    return NodeProcess(name, "127.0.0.1:1", folder / name, folder / f"{name}.log", folder / "none.sock", process)


@pytest.fixture
async def cluster(tmp_path: Path):
    """Three sleeping nodes, of which the last is to be killed."""
    cluster = Cluster(DemoPlan(nodes=3, kill=True, output=tmp_path))
    for name in ("node-0", "node-1", "node-2"):
        cluster.nodes[name] = await sleeping_node(name, tmp_path)
    yield cluster
    await cluster.stop()


def model_of(values: list[float]) -> list[StoredTensor]:
    data = np.array(values, np.float32)
    return [StoredTensor("w", "float32", data.shape, data.view(np.uint8))]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--nodes=0", "nodes = 0: expected 1 to 64"),
        ("--nodes=1 --kill", "nodes = 1: expected at least 2 nodes, as --kill"),
        ("--epochs=-1", "epochs = -1.0: expected a number above 0"),
        ("--timeout=0", "timeout_s = 0.0: expected 1 to 86400 seconds"),
        ("--seed=-1", "seed = -1"),
        ("--task=digit", "task = 'digit': expected one of digits, char-lm; did you mean digits?"),
        ("--topology=custom", "topology = custom: expected another topology"),
        ("--codec=fp8", "codec = 'fp8': expected one of auto, fp32, bf16, int8, int4"),
    ],
)
def test_wrong_option_ends_the_demo_before_it_starts(cli, options: str, message: str) -> None:
    assert message in cli.error("demo", *options.split())


def test_options_become_a_plan_in_which_the_last_node_is_the_one_to_kill(cli, monkeypatch) -> None:
    monkeypatch.setattr("adpsgd_cli.demo.run.run_demo", run_demo := AsyncMock(return_value=0))
    cli("demo")
    cli("demo", "--timeout=5m", "--nodes=3", "--kill", "--task=char-lm")
    default, given = (call.args[0] for call in run_demo.await_args_list)
    assert (default.timeout_s, default.victim) == (600.0, None)
    assert (given.timeout_s, given.victim, given.task.module) == (300.0, "node-2", "adpsgd_node.tasks.char_lm")


def test_free_ports_are_distinct_and_free() -> None:
    ports = free_ports(8)
    assert len(set(ports)) == 8
    for port in ports:
        with socket.socket() as listener:
            listener.bind(("127.0.0.1", port))


@pytest.mark.parametrize("codes", [[BindError.exit_code, 0], [BindError.exit_code] * MAX_STARTS, [1]])
async def test_nodes_start_again_on_other_ports_only_if_a_port_was_taken(
    cluster, monkeypatch, codes: list[int]
) -> None:
    addresses: list[str] = []

    async def start_node(_, name: str, address: str, http: str, seeds: list[str]) -> NodeProcess:
        code = 0
        if name == "node-1":
            code = codes[len(addresses)]
            addresses.append(address)
        return dataclasses.replace(cluster.nodes[name], address=address, process=Mock(returncode=code))

    ports = iter(range(20_000, 21_000))
    monkeypatch.setattr("adpsgd_cli.demo.cluster.free_ports", lambda count: [next(ports) for _ in range(count)])
    monkeypatch.setattr(Cluster, "_start_node", start_node)
    run = ClusterRun(Mock(nodes=3, names=list(cluster.nodes), victim=None), Mock())
    if codes[-1]:
        with pytest.raises(AdpsgdError, match=f"node-1 failed with exit code {codes[-1]}"):
            await run.run(0.0)
    else:
        await run.run(0.0)
    assert len(set(addresses)) == len(codes)


async def test_killed_node_takes_its_trainer_with_it_and_stopping_leaves_nothing_behind(cluster, tmp_path) -> None:
    trainer = await sleeping_node("trainer", tmp_path)
    cluster.kill("node-2", trainer.process.pid)
    for node in (cluster.nodes["node-2"], trainer):
        assert await asyncio.wait_for(node.process.wait(), 30) == -signal.SIGKILL
    assert trainer.failure.startswith("trainer was killed by signal 9, perhaps because this machine has too little")
    assert [node.name for node in cluster.survivors] == ["node-0", "node-1"]
    await cluster.stop()
    assert [node.returncode for node in cluster.survivors] == [-signal.SIGTERM, -signal.SIGTERM]
    assert not cluster._runtime.exists()


async def test_first_signal_cancels_and_later_ones_are_ignored() -> None:
    cleaned: list[str] = []

    async def demo() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            os.kill(os.getpid(), signal.SIGTERM)  # an impatient second one, while the nodes are being ended
            await asyncio.sleep(0)  # lets the others run
            await asyncio.sleep(0)  # lets the others run
            cleaned.append("nodes")

    task = asyncio.ensure_future(cancel_on_signal(demo()))
    await asyncio.sleep(0)  # until it has its signal handlers
    await asyncio.sleep(0)  # until the demo runs
    os.kill(os.getpid(), signal.SIGINT)
    assert await task == 128 + signal.SIGINT
    assert cleaned == ["nodes"]


def test_history_knows_the_whole_run_from_the_best_informed_node() -> None:
    history = ProgressHistory()
    assert history.fraction == 0.0
    history.add(1.0, status_of("node-0", samples_total=400, samples_target=1000, exchanges_initiated=5))
    history.add(1.0, status_of("node-1", samples_total=500, samples_target=0, exchanges_initiated=7))
    assert (history.samples_total, history.samples_target, history.fraction) == (500, 1000, 0.5)
    assert history.exchanges_total == 12


def test_history_stays_bounded_and_keeps_its_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("adpsgd_cli.demo.history.MAX_POINTS", 10)
    history = ProgressHistory()
    for index in range(100):
        history.add(float(index), status_of("node-0", step=index))
    points = history.points["node-0"]
    assert len(points) <= 11
    assert points[0].step == 0
    assert points[-1].step >= 98


async def test_without_a_terminal_only_changes_are_printed(cluster, capsys, monkeypatch) -> None:
    monkeypatch.setattr(Console, "is_terminal", False)
    history, view = ProgressHistory(), View(on_stderr=False)
    view.update(cluster, history, 0.0)
    view.update(cluster, history, 3.0)
    history.add(3.5, status_of("node-0", consensus_distance=math.nan))
    view.update(cluster, history, 3.5)
    cluster.kill("node-2", 0)
    for elapsed_s in (4.0, 6.0, 9.0):  # the first is too soon after the last line
        view.update(cluster, history, elapsed_s)
    assert capsys.readouterr().out.splitlines() == [
        "[  0.0 s] node-0 starting; node-1 starting; node-2 starting",
        "[  3.5 s]  50% of 12800 samples, 90 exchanges; node-0 training step 100 loss 0.25",
        "[  6.0 s] node-2 killed",
    ]


async def test_progress_is_shown_as_a_table(cluster) -> None:
    history = ProgressHistory()
    history.add(1.0, status_of("node-0", consensus_distance=math.nan))
    cluster.kill("node-2", 0)
    Console(file=(printed := io.StringIO()), width=160).print(table(cluster, history, 1.5))
    rows = [[cell.strip() for cell in row.strip("│").split("│")] for row in printed.getvalue().splitlines()]
    assert ["node-0", "training", "100", "812.5", "0.25", "0.75", "170", "-"] in rows


def test_relative_distance_is_that_of_the_whole_vectors() -> None:
    one = {"a": np.array([3.0], np.float32), "b": np.array([[4.0]], np.float32)}
    other = {"a": np.array([3.0], np.float32), "b": np.array([[4.5]], np.float32)}
    assert relative_distance(one, other) == pytest.approx(0.5 / 5.0)
    assert relative_distance(one, one) == 0.0
    assert not relative_distance(one, other | {"a": np.array([np.nan], np.float32)}) <= 1e9, "within no tolerance"


def test_widest_distance_is_taken_over_all_pairs(tmp_path: Path) -> None:
    paths = [tmp_path / f"{index}.safetensors" for index in range(3)]
    for path, value in zip(paths, (1.0, 1.1, 0.9), strict=True):
        write_model(path, model_of([value]), {})
    assert widest_distance(paths) == pytest.approx(0.2 / 0.9, rel=1e-4)
    assert widest_distance(paths[:1]) == 0.0
    write_model(paths[1], model_of([1.0, 2.0]), {})
    with pytest.raises(AdpsgdError, match="holds other tensors than"):
        widest_distance(paths)


def test_result_of_a_task_is_read_or_absent(tmp_path: Path) -> None:
    path = tmp_path / "result.json"
    assert read_result(path) == {}
    path.write_text('{"test_accuracy": 0.5, "note": "x"}')
    assert read_result(path) == {"test_accuracy": 0.5}
    path.write_text("[")
    with pytest.raises(AdpsgdError, match=r"cannot read .*result\.json"):
        read_result(path)


async def test_summary_counts_survivors_and_tells_the_worst_figure(cluster, tmp_path: Path) -> None:
    for name, accuracy in (("node-0", 0.98), ("node-1", 0.97)):
        write_model(cluster.nodes[name].model, model_of([1.0]), {"steps": "203", "samples": "6496"})
        cluster.nodes[name].result.write_text(json.dumps({"test_accuracy": accuracy, "test_loss": 1 - accuracy}))
    cluster.kill("node-2", 0)
    history = ProgressHistory()
    history.add(1.0, status_of("node-0"))
    summary = summarize(DemoPlan(nodes=3, kill=True, output=tmp_path), cluster, history, 12.3456)
    assert {"nodes": 3, "survivors": 2, "samples_total": 6496, "steps_total": 203}.items() <= summary.items()
    assert {"test_accuracy": 0.97, "consensus_distance": 0.0, "wall_s": 12.346}.items() <= summary.items()
    assert (summary["killed"], summary["model"]) == ("node-2", str(tmp_path / "node-0" / "model.safetensors"))
    words = format_result({**summary, "plot": "plot.png"})
    assert "2 of 3 nodes finished in 12.346 s" in words
    assert "test accuracy 0.9700" in words


def test_plot_is_drawn_also_where_figures_are_missing(tmp_path: Path) -> None:
    history = ProgressHistory()
    history.add(0.0, status_of("node-0", loss=math.nan, consensus_distance=math.nan))
    history.add(1.0, status_of("node-0", loss=0.5, consensus_distance=0.0))
    history.add(2.0, status_of("node-0"))
    draw(history.points, "node-0", 1.5, tmp_path / "plot.png")
    draw({}, None, None, tmp_path / "empty.png")
    for name in ("plot.png", "empty.png"):
        assert (tmp_path / name).read_bytes().startswith(b"\x89PNG")
