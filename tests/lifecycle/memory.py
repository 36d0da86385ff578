"""Run plans on nodes in this process, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from lifecycle.lab import STEP_S, Lab, Outcome
from lifecycle.machine import Machine, virtual_machine
from lifecycle.memory_life import MemoryLife
from lifecycle.plan import Plan

__all__ = ["carry_out"]


class MemoryHost:
    """The nodes of one process."""

    step_s = STEP_S
    scale = 1

    def __init__(self, machine: Machine) -> None:
        self.folder = machine.folder
        self.log = machine.log
        self._machine = machine

    def now(self) -> float:
        return self._machine.loop.now

    def address(self, name: str) -> str:
        return f"127.0.0.1:{7400 + ord(name[0]) - ord('a')}"

    async def pause(self, steps: float) -> None:
        await asyncio.sleep(steps * self.step_s)  # steps take that long

    def start(self, name: str, options: Mapping[str, object], script: Sequence[str], load_s: float) -> MemoryLife:
        return MemoryLife(self._machine, name, options, script, load_s)

    def fill(self, name: str, full: bool) -> None:
        (self._machine.full.add if full else self._machine.full.discard)(self.folder / name)

    def defects(self) -> list[str]:
        found, self._machine.defects = self._machine.defects, []
        return found


def carry_out(plan: Plan, seed: int = 0) -> Outcome:
    """Run one plan from beginning to end."""
    with virtual_machine(seed) as machine:
        lab = Lab(MemoryHost(machine))
        machine.loop.run_until_complete(lab.run(plan))
    return lab.outcome
