"""Run the script of an `ExactPlan` under plain Python, and on two nodes to which its event happens.

A script waits before the iteration that its node's *limit* names, so a busy machine does not move an event.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import signal
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from oracle.exact.plan import ExactPlan
from oracle.exact.script import files
from oracle.spelling import SCRIPT
from oracle.trial import REASSIGNED_S, Notes, count_notes, read_notes

from support.node_process import PATIENCE_S, Nodes, send_signal

STEP_S = 0.08
"""The simulated compute of a whole step."""
SLOWER = 4
AT_START = -1
"""The limit at which a script waits before it creates anything."""
_HOSTS = itertools.cycle(f"127.0.1.{number}" for number in range(2, 250))
"""Each trial listens on its own address, or else another trial could take the port of a stopped node."""

Desk = dict[str, list[str]]
"""The names of a script's files, each with its lines if it is a text."""


@dataclass(frozen=True)
class Trial:
    plan: ExactPlan
    alone: Notes
    nodes: dict[str, Notes]
    codes: dict[str, int | None]
    logs: dict[str, str]
    desks: dict[str, Desk]
    """The files at the end, also those of plain Python under the name `alone`."""


async def run(plan: ExactPlan, nodes: Nodes) -> Trial:
    _write(nodes.folder, files(plan))
    await nodes.run_alone([str(nodes.folder / SCRIPT), str(nodes.folder), "alone", "0"])
    if plan.keeps:
        _write(nodes.folder, files(plan, plan.best_at * read_notes(nodes.folder, "alone", "end")[0]["drift"]))
    await Cluster(plan, nodes).train(count_notes(nodes.folder, "alone", "iteration"))
    return read_trial(plan, nodes.folder, {name: nodes.started[name].process.poll() for name in "ab"})


def _write(folder: Path, texts: dict[str, str]) -> None:
    for name, text in texts.items():
        (folder / name).write_text(text)


def read_trial(plan: ExactPlan, folder: Path, codes: dict[str, int | None]) -> Trial:
    logs = {name: "".join(map(Path.read_text, sorted(folder.glob(f"{name}-*/node.log")))) for name in "ab"}
    desks = {name: _read_desk(folder / f"{name}-files") for name in ("alone", *"ab")}
    return Trial(
        plan, read_notes(folder, "alone"), {name: read_notes(folder, name) for name in "ab"}, codes, logs, desks
    )


def _read_desk(folder: Path) -> Desk:
    return {path.name: path.read_text().split() if path.suffix == ".txt" else [] for path in folder.iterdir()}


class Cluster:
    """The nodes `a` and `b` of one trial."""

    def __init__(self, plan: ExactPlan, nodes: Nodes) -> None:
        self._plan, self._nodes, self._folder = plan, nodes, nodes.folder
        self._addresses = dict.fromkeys("ab", f"{next(_HOSTS)}:0")

    async def train(self, iterations: int) -> None:
        """iterations: those of the script under plain Python."""
        plan = self._plan
        await self._start("ab")
        # Two scripts that join at the same moment both begin the run, and share no samples for its first seconds.
        self._limit(first := "a" if plan.event == "late" or plan.event_at < 0.4 else "b", 1)
        await self._until(lambda: self._is_held(first), "the first backward pass")
        if plan.event not in ("none", "slow"):
            self._limit("a", round((plan.event_at + plan.missed * (plan.event != "all stopped")) * iterations))
            if plan.event != "late":
                self._limit("b", round(plan.event_at * iterations))
                await self._interrupt()
            await self._let_return()
        self._release("ab")
        await self._until(lambda: all(map(self._has_ended, "ab")), "the end of the run")

    async def _interrupt(self) -> None:
        """Let the event happen once `b` is at its limit, and start again what it has ended."""
        event = self._plan.event
        await self._until(lambda: self._is_held("b"), "the point of the event")
        # Until then, no other node has the model, and a kill costs the training after the last checkpoint.
        await self._until(lambda: self._count("a", "iteration") > self._plan.ranks, "the joining of a")
        names = {"script killed": "", "all stopped": "ab"}.get(event, "b")
        starts = read_notes(self._folder, "b", "start")
        ranks = self._plan.ranks
        for name in names:
            self._nodes.started[name].signal(signal.SIGKILL if event == "node killed" else signal.SIGTERM)
        if event.endswith("killed"):
            for start in starts[-ranks:]:
                send_signal(start["pid"], signal.SIGKILL)
            self._limit("b", AT_START)
        else:
            self._slow_down(names)
            self._release(names)
        await self._until(lambda: all(map(self._has_ended, names)), "the end of the stopped nodes")
        await self._start(names)
        await self._until(lambda: self._count("b", "start") >= len(starts) + ranks, "the script's next start")

    async def _let_return(self) -> None:
        """Let `b` go on once `a` is at its limit, and keep the run from ending until both train."""
        (self._folder / "b.slow").unlink(missing_ok=True)
        updates = self._count("b", "update")
        if self._plan.event == "all stopped":  # each node waits until the other's script shows its checkpoint
            self._release("ab")
        else:
            await self._until(lambda: self._is_held("a"), "the iterations that b misses")
            self._release("b")
        self._slow_down("a")
        await self._until(lambda: self._count("b", "update") > updates or self._has_joined("b"), "the return of b")
        self._release("a")
        await self._until(lambda: self._count("b", "update") > updates or self._has_ended("b"), "an update of b")
        if self._plan.event == "node killed":
            # That takes seconds, which are a few steps of a real run, but several epochs of these scripts.
            for name in "ab":
                self._limit(name, 0)
            await asyncio.sleep(REASSIGNED_S)  # no status shows when the samples of a killed node are reassigned
        (self._folder / "a.slow").unlink()

    async def _start(self, names: str) -> None:
        """Start these nodes, and wait until their scripts are at `AT_START`."""
        plan, folder = self._plan, self._folder
        starts = {name: self._count(name, "start") + plan.ranks for name in names}
        for name in names:
            self._limit(name, AT_START)
            options = ["--auto", f"--output={folder / 'out' / name}", f"--listen={self._addresses[name]}"]
            options += ["--exchanges-per-step=0.5", *["--no-adascale"] * (not plan.gain)]
            options += [f"--ranks={plan.ranks}"] * (plan.ranks > 1)
            pause_s = STEP_S / plan.accumulation * (SLOWER if (name, plan.event) == ("b", "slow") else 1)
            others = [other for other in self._nodes.started if other != name and not self._has_ended(other)]
            script = [str(folder / SCRIPT), str(folder), name, str(pause_s)]
            node = self._nodes.start(name, *options, script=script, seeds=[self._addresses[one] for one in others])
            self._addresses[name] = (await node.up()).self_member.address
        await self._until(lambda: all(self._count(name, "start") >= starts[name] for name in names), "their scripts")

    def _limit(self, name: str, number: int) -> None:
        (link := self._folder / "new.limit").symlink_to(str(number))
        link.replace(self._folder / f"{name}.limit")

    def _release(self, names: str) -> None:
        for name in names:
            (self._folder / f"{name}.limit").unlink(missing_ok=True)

    def _slow_down(self, names: str) -> None:
        for name in names:
            (self._folder / f"{name}.slow").touch()

    def _is_held(self, name: str) -> bool:
        """Return whether the script waits at its present limit. Raises `AssertionError` if it never will."""
        assert not self._has_ended(name), f"end: {name} has ended before the event"
        last = (self._folder / f"{name}.jsonl").read_text().rsplit("\n", 2)[-2]
        return '"held"' in last and json.loads(last)["key"] >= int((self._folder / f"{name}.limit").readlink().name)

    def _has_joined(self, name: str) -> bool:
        notes = (self._folder / f"{name}.jsonl").read_text().rpartition('"start"')[2]
        return notes.count('"iteration"') > self._plan.ranks or self._has_ended(name)

    def _has_ended(self, name: str) -> bool:
        return self._nodes.started[name].process.poll() is not None

    def _count(self, name: str, kind: str) -> int:
        return count_notes(self._folder, name, kind)

    async def _until(self, holds: Callable[[], object], what: str) -> None:
        await self._nodes.started["a"].until(holds, what, PATIENCE_S)
