"""Run plans on real nodes: `adpsgd-node up` as processes of this machine."""

from __future__ import annotations

import asyncio
import resource
import signal
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path

from lifecycle.host import Said
from lifecycle.lab import Lab, Outcome
from lifecycle.plan import Plan
from support.node_process import POLL_EVERY_S, NodeProcess, Nodes

__all__ = ["carry_out"]

STEP_S = 0.1
FULL_BYTES = 300_000
"""No file may grow beyond this on a full disk: the model is larger, everything else is smaller."""
PATIENCE_S = 90.0
PATIENT: dict[str, object] = {"finish_timeout_s": 60.0, "cold_start_timeout_s": 20.0}
"""Waits that are long enough for scripts to load torch on a busy machine."""


class ProcessLife:
    """One `adpsgd-node up`."""

    def __init__(self, name: str, node: NodeProcess, load_s: float) -> None:
        self.name = name
        self.node = node
        self._load_s = load_s

    @property
    def code(self) -> int | None:
        return self.node.process.poll()

    @property
    def said(self) -> Said:
        said = Said()
        for line in self.node.text().splitlines():
            said.take(line)
        return said

    @property
    def phase(self) -> str:
        """What it said last; before it is in the run, that it is not."""
        text = self.node.text()
        return text.splitlines()[-1] if "joined the run" in text or "starts run" in text else "JOINING"

    @property
    def settled_in(self) -> bool:
        """Whether it trains, loads its data on purpose, or is over."""
        loads = self._load_s > 0 and "the run" in self.node.text()
        return loads or self.code is not None or self.said.initial_digests is not None

    async def ended(self, within_s: float) -> bool:
        until = time.monotonic() + within_s
        while self.code is None and time.monotonic() < until:
            await asyncio.sleep(POLL_EVERY_S)  # between two looks
        return self.code is not None

    def terminate(self) -> None:
        self.node.signal(signal.SIGTERM)

    async def kill(self) -> None:
        if self.code is None:
            self.node.signal(signal.SIGKILL)
            await self.ended(PATIENCE_S)


class ProcessHost:
    """The nodes of one test."""

    step_s = STEP_S
    scale = 50_000

    def __init__(self, nodes: Nodes) -> None:
        self.folder = nodes.folder / "outputs"
        self.folder.mkdir()
        self.log: list[str] = []
        self._temporary = nodes.folder / "temporary"
        self._nodes = nodes
        self._began = time.monotonic()
        self._addresses: dict[str, str] = {}
        self._lives: dict[str, ProcessLife] = {}
        self._full: set[str] = set()

    def now(self) -> float:
        return time.monotonic() - self._began

    def address(self, name: str) -> str:
        if name not in self._addresses:
            with closing(socket.create_server(("127.0.0.1", 0))) as free:
                self._addresses[name] = f"127.0.0.1:{free.getsockname()[1]}"
        return self._addresses[name]

    async def pause(self, steps: float) -> None:
        """Count from when all that live have come as far as they can: real scripts load torch first."""
        until = time.monotonic() + PATIENCE_S
        while time.monotonic() < until and not all(life.settled_in for life in self._lives.values()):
            await asyncio.sleep(POLL_EVERY_S)  # between two looks
        await asyncio.sleep(steps * self.step_s)  # steps take that long

    def start(self, name: str, options: Mapping[str, object], script: Sequence[str], load_s: float) -> ProcessLife:
        options = {**options, **PATIENT}
        given = {key.removesuffix("_s").replace("_", "-"): value for key, value in options.items() if value is not None}
        flags = [f"--{flag}={value}" for flag, value in given.items()]
        self._temporary.mkdir(exist_ok=True)
        environment = {"LOAD_S": str(load_s), "TMPDIR": str(self._temporary)}
        node = self._nodes.start(name, *flags, script=script, environment=environment)
        self._lives[name] = ProcessLife(name, node, load_s)
        self._limit(name)
        return self._lives[name]

    def fill(self, name: str, full: bool) -> None:
        (self._full.add if full else self._full.discard)(name)
        self._limit(name)

    def defects(self) -> list[str]:
        return []

    def _limit(self, name: str) -> None:
        """Let a node's processes write no large file, which is what a full disk is to them."""
        life = self._lives.get(name)
        if life is None or life.code is not None:
            return
        limit = FULL_BYTES if name in self._full else resource.RLIM_INFINITY
        for pid in (life.node.pid, *_children(life.node.pid)):
            with suppress(ProcessLookupError):
                resource.prlimit(pid, resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))


def _children(pid: int) -> list[int]:
    with suppress(OSError):
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    return []


async def carry_out(plan: Plan, nodes: Nodes) -> Outcome:
    """Run one plan from beginning to end."""
    host = ProcessHost(nodes)
    lab = Lab(host)
    await lab.run(plan)
    return lab.outcome
