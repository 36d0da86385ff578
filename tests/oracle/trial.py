"""Run a script alone, and on two nodes to which something happens."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from oracle import counted
from oracle.habits import TIME_LIMITS, Habits
from oracle.script import BATCH, files, source
from oracle.spelling import SCRIPT

from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.core.assignment import AssignmentConfig
from adpsgd_node.core.run.progress import Totals
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.node_process import NodeProcess, Nodes
from support.patience import Patience
from support.release_0_3 import LEAN

BATCH_S = 0.04
"""How long a batch sleeps, so that an epoch on two nodes takes more than a second."""
SLOWER = 4
OTHER_STEPS = 5
"""Steps of the run with another seed, which show its order of samples."""
END_S = 90.0
REASSIGNED_S = AssignmentConfig().late_s + 3 * AssignmentConfig().audit_s
"""Time from a killed node's return until the samples that it had held are reassigned."""

Notes = list[dict[str, Any]]


@dataclass(frozen=True)
class Trial:
    habits: Habits
    alone: Notes
    nodes: dict[str, Notes]
    codes: dict[str, int | None]
    """Exit code of each node; None: it has not ended."""
    logs: dict[str, str]
    other_seed: Notes
    """Notes of another run, whose script has another seed for its order; empty if the script sets none."""
    finished: bool
    """Whether a node has recorded that the run is finished."""
    running_means: dict[str, list[float]]
    """BatchNorm's means in each final model that a node has written."""
    adascale: bool
    counted: Totals | None
    """The run's own count of its steps, samples and extra samples; None if no node has recorded a finish."""


def read_notes(folder: Path, name: str, kind: str | None = None) -> Notes:
    path = folder / f"{name}.jsonl"
    lines = path.read_text().splitlines() if path.exists() else []
    notes = (json.loads(line) for line in lines if line.endswith("}"))
    return [note for note in notes if kind in (None, note["kind"])]


def count_notes(folder: Path, name: str, kind: str) -> int:
    """Count notes without parsing them, as waits do so ten times a second."""
    path = folder / f"{name}.jsonl"
    return path.read_text().count(f'{{"kind": "{kind}"') if path.exists() else 0


async def run(habits: Habits, nodes: Nodes, program: Path | None = None, *, adascale: bool = False) -> Trial:
    """program: the folder with another version of adpsgd-node to run."""
    folder = nodes.folder
    (folder / "alone.py").write_text(source(habits, alone=True))
    for name, text in files(habits, waits=_waits_after_kill(habits, adascale=adascale)).items():
        (folder / name).write_text(text)
    (folder / "alone.go").touch()
    await nodes.run_alone([str(folder / "alone.py"), str(folder), "alone", "0"])
    cluster = Cluster(habits, nodes, program, count_notes(folder, "alone", "step"), adascale=adascale)
    if habits.order_seed:
        await cluster.try_other_seed()
    await cluster.train()
    last = {node.name: node for node in cluster.started}
    states = [json.loads(path.read_text()) for path in folder.glob("out/[ab]/run.json")]
    models = {path.parent.name: read_tensors(path) for path in folder.glob("out/[ab]/model.safetensors")}
    return Trial(
        habits,
        read_notes(folder, "alone"),
        {name: read_notes(folder, name) for name in last},
        {name: node.process.poll() for name, node in last.items()},
        {name: "".join(node.text() for node in cluster.started if node.name == name) for name in last},
        read_notes(folder, "other"),
        any(state["finished"] for state in states),
        {name: one.tolist() for name in models for key, one in models[name].items() if key.endswith("running_mean")},
        adascale,
        _own_count(states),
    )


def _own_count(states: list[dict[str, Any]]) -> Totals | None:
    """Return the largest count at the run's finish in the nodes' `run.json`. Earlier releases have no `extra`."""
    finishes = [finish for state in states if (finish := state.get("finish")) and finish["samples"]]
    counts = (Totals(finish["steps"], finish["samples"], finish.get("extra", 0)) for finish in finishes)
    return max(counts, key=lambda count: count.samples, default=None)


def _waits_after_kill(habits: Habits, *, adascale: bool) -> bool:
    """Return whether the scripts wait until a killed node's samples are reassigned.

    That takes seconds, which are a few steps of a real run, but several epochs of these scripts. Only a run with a
    target and without the gain waits for those samples by itself. Others would end without them, and could not be
    told from a run that loses them.
    """
    return habits.event == "node killed" and (adascale or not habits.target)


class Cluster:
    """The nodes `a` and `b` of one trial."""

    def __init__(self, habits: Habits, nodes: Nodes, program: Path | None, steps: int, *, adascale: bool) -> None:
        """steps: those of the script on one machine."""
        self.started: list[NodeProcess] = []
        self._habits, self._nodes, self._program, self._steps = habits, nodes, program, steps
        self._folder, self._adascale = nodes.folder, adascale
        self._addresses: dict[str, str] = {}

    async def try_other_seed(self) -> None:
        """Make the first steps of a run of the same name, in which the script has another seed."""
        node = await self._start("other")
        self._go("other")
        await node.until(lambda: self._count("other", "step") >= OTHER_STEPS or _has_ended(node), "its first steps")
        self._kill_script("other")
        node.signal(signal.SIGKILL)
        await node.ended()
        self.started.remove(node)

    async def train(self) -> None:
        """Start both nodes, let the event happen, and wait for their end."""
        habits = self._habits
        a, b = await self._start("a"), await self._start("b")
        self._addresses = {node.name: (await node.up()).self_member.address for node in self.started}
        self._go(*("a" if habits.event == "late" else "ab"))

        def event_is_due() -> bool:
            made = (self._count("a", "step") + self._count("b", "step")) / habits.ranks
            return made >= habits.event_at * self._steps or _has_ended(a)

        if habits.event in TIME_LIMITS:
            codes = [await node.ended() for node in (a, b)]
            # A script that exits from the block of `join` gets no final model.
            assert set(codes) <= {0, UNFINISHED_EXIT_CODE}, f"at their time limit, the nodes have ended with {codes}"
            for name in "ab":
                await self._start(name)
        elif habits.event not in ("none", "slow"):
            await a.until(event_is_due, "the steps before the event")
            if not _has_ended(a):  # else the script was refused
                await self._interrupt(a, b)
        self._go(*"ab")
        last = {node.name: node for node in self.started}
        patience = Patience(END_S)
        while not all(map(_has_ended, last.values())) and not patience.is_over():
            await asyncio.sleep(0.1)  # until the next check
            if last["a"].process.poll() == 0 and "training starts" not in last["b"].text():
                break  # the run is over, and b finds no node to join

    async def _interrupt(self, a: NodeProcess, b: NodeProcess) -> None:
        """Let the event happen, and wait until `b` trains again."""
        event, slow = self._habits.event, self._folder / "a.slow"
        slow.touch()
        if waits := _waits_after_kill(self._habits, adascale=self._adascale):
            (self._folder / "killed").touch()
        starts = self._count("b", "start")
        if event in ("script killed", "node killed"):
            self._kill_script("b")
        stopped = {"node killed": [b], "drained": [b], "all stopped": [a, b]}.get(event, [])
        for node in stopped:
            node.signal(signal.SIGKILL if event == "node killed" else signal.SIGTERM)
        for node in stopped:
            await node.ended()
        for node in stopped:
            await self._start(node.name)
        a, b = (self._nodes.started[name] for name in "ab")
        if event == "script killed":
            await b.until(lambda: self._count("b", "start") > starts or _has_ended(b), "its script's restart")
        steps = self._count("b", "step")
        self._go(*"ab")
        if waits and not _has_ended(a):
            await asyncio.sleep(REASSIGNED_S)  # no status shows when the samples are reassigned
        (self._folder / "killed").unlink(missing_ok=True)
        if event != "all stopped":
            await b.until(lambda: self._count("b", "step") > steps or _has_ended(a) or _has_ended(b), "its next step")
        slow.unlink()

    async def _start(self, name: str) -> NodeProcess:
        habits, folder = self._habits, self._folder
        options = [f"--output={folder / 'out' / name}", "--max-slowdown=100"]
        options += [f"--exchanges-per-step={habits.exchanges_per_step}"]
        options += ["--auto"] * (habits.joins == "auto") + [f"--ranks={habits.ranks}"] * (habits.ranks > 1)
        options += ["--adascale" if self._adascale else "--no-adascale"] * (self._program is None)
        options += ["--divide" if habits.divides else "--no-divide"] * (self._program is None and self._adascale)
        if habits.target:
            samples = habits.epochs * (habits.size // BATCH) * BATCH
            options += [f"--samples={samples}" if habits.loop == "steps" else f"--epochs={habits.epochs}"]
        options += [f"--steps={self._steps}"] * (habits.ends == "--steps")
        options += counted.options(habits)
        options += [f"--listen={self._addresses[name]}"] if name in self._addresses else []
        pause = BATCH_S * (SLOWER if name == "b" and habits.event == "slow" else 1)
        others = [node for node in self.started if node.name != name and not _has_ended(node)]
        seeds = [self._addresses.get(node.name) or (await node.up()).self_member.address for node in others]
        script = [str(folder / SCRIPT), str(folder), name, str(pause)]
        environment = None if self._program is None else {"PYTHONPATH": f"{self._program}:{LEAN}"}
        starts = self._count(name, "start") + habits.ranks
        (folder / f"{name}.go").unlink(missing_ok=True)
        node = self._nodes.start(name, *options, script=script, seeds=seeds, environment=environment)
        self.started.append(node)
        # Once the run is over, a node that returns does not start its script.
        await node.until(
            lambda: self._count(name, "start") >= starts or _has_ended(node) or any(map(_has_ended, others)),
            "its script's start",
        )
        return node

    def _go(self, *names: str) -> None:
        for name in names:
            (self._folder / f"{name}.go").touch()

    def _count(self, name: str, kind: str) -> int:
        return count_notes(self._folder, name, kind)

    def _kill_script(self, name: str) -> None:
        with contextlib.suppress(ProcessLookupError):  # it was refused
            os.kill(read_notes(self._folder, name, "start")[-1]["pid"], signal.SIGKILL)


def _has_ended(node: NodeProcess) -> bool:
    return node.process.poll() is not None
