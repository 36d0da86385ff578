"""Time README's example from the command to the exit, and show where the seconds go.

`examples/lora.py` runs as two plain scripts side by side, on two nodes, and under DDP. Each process has a core.
"""

from __future__ import annotations

import functools
import json
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import machine

from speed_up.computing.cells import Kind
from speed_up.computing.run import run_scripts
from speed_up.store import Store

KINDS = (Kind.PAIR, Kind.NODES, Kind.DDP)
SMALL_SAMPLES = 96
TIMED_TRAINING = """
times = []  # of the real backward passes
next(one for one in model.parameters() if one.requires_grad).register_hook(lambda _: times.append(time.time()))
trainer.train()
trained = time.time()
"""
RESULT = """
loss = trainer.state.log_history[-1]["eval_loss"]
Path("result.json").write_text(json.dumps({"loss": loss, "times": times, "trained": trained}))
"""


@dataclass(frozen=True, slots=True)
class Table(Store):
    """The results of the example."""

    def measure(self) -> list[str]:
        """Run the kinds that lack a result. Return the names of those that have failed."""
        failed = []
        for kind in KINDS:
            commit = machine.commit() if kind is Kind.NODES else ""
            if self.lacks(kind, commit) and not self.fill(kind, functools.partial(self._run, kind), commit):
                failed.append(kind.value)
        return failed

    def results(self) -> dict[str, Any]:
        runs = {kind.value: stored for kind in KINDS if (stored := self.stored(kind))}
        return {"runs": runs, "commit": runs.get(Kind.NODES, {}).get("commit", machine.commit())}

    def _run(self, kind: Kind, folder: Path) -> dict[str, Any]:
        script = [str(written(self.folder, kind)), *[f"--samples={SMALL_SAMPLES}"] * self.small]
        first = ["--wait-for-nodes=2"] * (kind is Kind.NODES) + script
        second = script + ["--seed=1"] * (kind is Kind.PAIR)
        began = time.time()
        homes = run_scripts([first, second], kind, "example", folder, Path(sys.executable).parent)
        return stages([json.loads((home / "result.json").read_text()) for home in homes], began, time.time())


def written(folder: Path, kind: Kind) -> Path:
    """Write the example with its timing into a folder. Raises `RuntimeError` if the example has changed."""
    source = (machine.ROOT / "examples/lora.py").read_text()
    accumulation = "gradient_accumulation_steps={}".format
    for before, after in {
        "import argparse\n": "import argparse\nimport json\nimport time\n",
        "\ntrainer.train()\n": TIMED_TRAINING,
        accumulation(8): accumulation(4 if kind is Kind.DDP else 8),  # two ranks then make one machine's steps
    }.items():
        if source.count(before) != 1:
            raise RuntimeError(f"examples/lora.py lacks {before.strip()}: adapt {__file__}")
        source = source.replace(before, after)
    folder.mkdir(parents=True, exist_ok=True)
    (file := folder / f"lora_{kind}.py").write_text(source + RESULT)
    return file


def stages(results: list[dict[str, Any]], began: float, ended: float) -> dict[str, Any]:
    """Divide a run's time into stages, by the script that has computed its last micro-batch last."""
    times = max((one["times"] for one in results), key=lambda times: times[-1])
    trained = max(one["trained"] for one in results)
    return {
        "losses": [one["loss"] for one in results],
        "micro_batches": statistics.fmean(len(one["times"]) for one in results),
        "start_s": times[0] - began,
        "training_s": times[-1] - times[0],
        "finish_s": trained - times[-1],
        "rest_s": ended - trained,
        "seconds": ended - began,
    }
