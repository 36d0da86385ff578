"""Train a program alone and on two nodes, each in a folder of its own, and collect what the observer has seen."""

from __future__ import annotations

import bisect
import json
import re
import shlex
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from programs.catalog import Program
from programs.judge import Machine, Result, Step, warnings_in
from pythons.environment import Failure
from pythons.node import InstalledNode

HERE = Path(__file__).parent
RUN_LIMIT_S = 900.0
POLL_INTERVAL_S = 0.1
BACKWARD_ONLY = re.compile("backward only, as |share only the backward passes")
"""Words of the summary of `--auto`, and of the line with which a script changes its way."""
VARIABLES = {
    "PYTHONPATH": str(HERE / "observer"),
    "CUDA_VISIBLE_DEVICES": "",
    "TORCHDYNAMO_DISABLE": "1",  # litgpt would compile for longer than it trains
    "AXOLOTL_DO_NOT_TRACK": "1",
    "DO_NOT_TRACK": "1",
    "GRADIO_ANALYTICS_ENABLED": "False",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "LITDATA_DISABLE_VERSION_CHECK": "1",
    "WANDB_MODE": "disabled",
    "YOLO_AUTOINSTALL": "false",
    "YOLO_OFFLINE": "true",
}
Progress = list[tuple[float, float]]
"""Times, each with the part of the run that was done by then."""


class Training:
    """The runs of one program. All methods raise `Failure` if a command fails."""

    def __init__(self, program: Program, path: str, folder: Path) -> None:
        """path: the PATH of the program's environment. folder: takes the folders of all machines."""
        self._program, self._path, self._folder = program, path, folder

    def compare(self) -> Result:
        """Train alone, and on two nodes without any option."""
        prepared = self._machine("prepared", HERE / "scripts")
        if self._program.prepare:
            prepared.type(*shlex.split(self._program.prepare), limit_s=RUN_LIMIT_S)
        with ThreadPoolExecutor() as meanwhile:
            alone = meanwhile.submit(self.alone)
            nodes, progress = self.on_two_nodes()
        return self.result(alone.result(), nodes, progress)

    def alone(self) -> Machine:
        machine = self._machine("alone", self._folder / "prepared")
        (machine.home / "node.log").write_text(machine.type(*shlex.split(self._program.command), limit_s=RUN_LIMIT_S))
        batches = _batches(machine)
        return self._observed(machine, lambda event: event["batches"] / batches)

    def on_two_nodes(self) -> tuple[list[InstalledNode], Progress]:
        """Train until both nodes have ended, or one has failed."""
        first, second = nodes = [
            self._machine(own, self._folder / "prepared", OTHER_HOME=f"{self._folder}/{other}")
            for own, other in ("ab", "ba")
        ]
        up = ["--auto", "--max-restarts=0", *shlex.split(self._program.command.removeprefix("python "))]
        try:
            address = first.start("--name=a", *up)["address"]
            second.start("--name=b", f"--seeds={address}", *up)
            return nodes, _watch(nodes)
        finally:
            for node in nodes:
                node.kill()

    def result(self, alone: Machine, nodes: list[InstalledNode], progress: Progress) -> Result:
        for node in sorted(nodes, key=lambda node: node.exit_code(), reverse=True):  # a killed one is not the cause
            node.wait_for_end(0)
            if "training is finished" not in node.log():
                raise node.failure("has not finished the training")
        own_a, own_b = (str(_newest(node.home, self._program.last_file)) for node in nodes)
        run_a, run_b = (str(node.home / f"runs/default/{node.home.name[-1]}/model.safetensors") for node in nodes)
        printed = nodes[0].type("python", "distance.py", own_a, run_a, own_b, run_b, run_a, run_b)
        *distances, disagreement = map(float, printed.splitlines()[-1].split())
        return Result(
            alone=alone,
            nodes=[self._observed(node, lambda event: _part_done(progress, event["time"])) for node in nodes],
            distances=distances,
            disagreement=disagreement,
            warnings=warnings_in("".join(node.log() for node in nodes)),
            is_backward_only=any(BACKWARD_ONLY.search(node.log()) for node in nodes),
        )

    def _machine(self, name: str, files: Path, **variables: str) -> InstalledNode:
        machine = InstalledNode(self._folder / name, self._path, None, VARIABLES | variables)
        shutil.copytree(files, machine.home, dirs_exist_ok=True)
        machine.home.chmod(0o700)
        return machine

    def _observed(self, machine: InstalledNode, position: Callable[[dict], float]) -> Machine:
        events = [json.loads(line) for line in (machine.home / "observed.jsonl").read_text().splitlines()]
        program = self._program
        output = machine.type(*shlex.split(program.evaluate), program.last_file) if program.evaluate else machine.log()
        if not (losses := re.findall(program.loss, output)):
            raise machine.failure("has printed no held-out loss")
        return Machine(
            batches=_batches(machine),
            steps=[Step(position(event), event["rates"]) for event in events],
            loss=float(losses[-1]),
        )


def _newest(home: Path, pattern: str) -> Path:
    """Return the file that a machine has written last, of those that match. Raises `Failure` if there is none."""
    if not (files := list(home.glob(pattern))):
        raise Failure(f"{home} has no file {pattern}")
    return max(files, key=lambda file: file.stat().st_mtime_ns)


def _batches(machine: InstalledNode) -> int:
    file = machine.home / "batches"
    return file.stat().st_size if file.exists() else 0


def _watch(nodes: list[InstalledNode]) -> Progress:
    """Ask the nodes for the run's progress while they train."""
    progress, deadline = [(0.0, 0.0)], time.monotonic() + RUN_LIMIT_S
    while None in (codes := [node.exit_code() for node in nodes]) and not any(codes):
        if time.monotonic() > deadline:
            raise Failure(f"the nodes have not ended within {RUN_LIMIT_S:.0f} s")
        for node in nodes:
            if _batches(node) and (status := node.status()) and status["worth"]:
                progress.append((time.monotonic(), max(progress[-1][1], status["worth"]["fraction"])))
        time.sleep(POLL_INTERVAL_S)
    return progress


def _part_done(progress: Progress, moment: float) -> float:
    """Interpolate the run's progress at a moment."""
    index = bisect.bisect(progress, (moment,))
    if index == len(progress):
        return progress[-1][1]
    (earlier, low), (later, high) = progress[index - 1 : index + 1]
    return low + (high - low) * (moment - earlier) / (later - earlier)
