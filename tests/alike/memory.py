"""Carry a case out on two nodes in this process, in virtual time."""

from __future__ import annotations

import shutil
from pathlib import Path

from alike import script
from alike.case import Case
from alike.judge import complaint
from lifecycle.machine import Machine, virtual_machine
from lifecycle.memory_life import MemoryLife

__all__ = ["OPTIONS", "carry_out"]

STEPS = 40
"""Of both nodes together."""
LATE_S = 1.5
END_LIMIT_S = 200.0

OPTIONS: dict[str, object] = {
    "run": "alike",
    "samples": STEPS * script.BATCH,
    "checkpoint_interval_s": 0.0,
    "cold_start_timeout_s": 5.0,
    "finish_timeout_s": 10.0,
    "poison_timeout_s": 20.0,
    "max_restarts": 0,
}


def carry_out(case: Case) -> tuple[str, list[str]]:
    """Return what is wrong (empty: nothing), and the log."""
    with virtual_machine(case.seed) as machine:
        wrong = machine.loop.run_until_complete(_run(machine, machine.folder, case))
    return wrong, machine.log


async def _run(machine: Machine, folder: Path, case: Case) -> str:
    path = folder / "train.py"
    shutil.copy(script.__file__, path)
    lives = []
    for index, name in enumerate("ab"):
        options = {**OPTIONS, "listen": f"127.0.0.1:{7400 + index}", "output": folder / name}
        options |= {"seeds": "127.0.0.1:7400"} if index else {}
        load_s = LATE_S if index and case.late else 0.0
        lives.append(MemoryLife(machine, name, options, [str(path), str(case.seed), name], load_s, script.main))
    for life in lives:
        if not await life.ended(END_LIMIT_S):
            return f"{life.name} does not end: {life.phase}"
    if machine.defects:
        return machine.defects[0]
    return complaint(
        case, [folder / life.name for life in lives], [life.code for life in lives], "\n".join(machine.log)
    )
