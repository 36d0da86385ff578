"""Run short unchanged scripts on two nodes that share the device: usual habits, and patterns that are easily broken."""

from __future__ import annotations

import re
from pathlib import Path

from gpu.processes import Found
from gpu.runs import WORKLOADS, Bench, Machine, Script

__all__ = ["HABITS", "PATTERNS", "check_habit", "check_pattern"]

HABITS = {
    name: Script(WORKLOADS / "habits.py", (name,))
    for name in (
        *("plain", "default", "reduce-overhead", "mixup", "diffusion", "lstm", "bf16", "checkpointed", "teacher"),
        *("resident", "accelerate", "lightning"),
    )
} | {"qlora": Script(WORKLOADS / "qlora.py")}
WRONG_LOSS = 1.25
"""A loss is wrong above so many times that of plain Python. These runs are short, and have one seed."""

PATTERNS = {file.stem: Script(file) for file in sorted(Path(__file__).parents[2].glob("tests/gpu_patterns/*.py"))}
"""Scripts that judge themselves. One that a node must refuse has the reason in a line `Refused: ...`."""


def check_habit(bench: Bench, name: str) -> Found:
    bench.write_tokens()
    with bench.two_nodes(name, HABITS[name]) as machines, bench.plain(f"{name}-plain", HABITS[name]) as machine:
        plain = machine.result()
        nodes = [machine.result() for machine in machines]
    warnings = [line for node in nodes for line in node["warnings"]]
    return {
        "ok": max(node["loss"] for node in nodes) <= WRONG_LOSS * plain["loss"] and not warnings,
        "held-out loss, plain Python and nodes": ", ".join(f"{result['loss']:.4f}" for result in (plain, *nodes)),
        "real iterations": ", ".join(f"{len(node['passes']) / len(plain['passes']):.0%}" for node in nodes),
        "warnings": warnings,
    }


def check_pattern(bench: Bench, name: str) -> Found:
    script = PATTERNS[name]
    refusal = re.search(r"^Refused: (.*)$", script.file.read_text(), re.MULTILINE)
    with bench.two_nodes(name, script) as machines, bench.plain(f"{name}-plain", script) as plain:
        results = {"plain Python": _verdict(plain)}
        for machine in machines:
            if refusal is None:
                results[machine.folder.name] = _verdict(machine)
            elif machine.exit_code() == 0 or refusal[1] not in " ".join(machine.log.split()):
                raise machine.error("was not refused for the true reason")
    return {"ok": all(result.startswith("OK") for result in results.values()), **results}


def _verdict(machine: Machine) -> str:
    machine.wait_for_code(0)
    return str(["no result", *re.findall(r"RESULT (.*)", machine.log)][-1])
