"""Run a script under the whole of `--auto`, in a fork that has imported torch, beside a fake daemon.

The other nodes are only numbers: the run advances by this node's samples, divided by its share. So a test can run each
node of a run in turn, and compare them with plain Python.
"""

from __future__ import annotations

import functools
import json
import os
import subprocess
import sys
import textwrap
import traceback
import types
import warnings
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from adpsgd_node.config import AUTO_VARIABLE
from adpsgd_node.core.assignment.order_seed import OPEN_SEED
from adpsgd_node.model_buffer.assigned_table import Supply
from adpsgd_node.model_buffer.header import DataParallelRank, write_place
from adpsgd_node.settings.auto_options import AutoOptions
from adpsgd_node.trainer.data.assigned_samples import AssignedSamples
from adpsgd_node.trainer.random_numbers.seeds import RunSeed
from support.fake_daemon import FakeDaemon
from support.fork_server import ForkServer, program_socket, serve
from support.patience import on_clock

MODULES = ("torch", "torch._dynamo", "adpsgd_node.auto.__main__", "adpsgd_node.auto.script_watch")
LIMIT_S = 20.0

START = """
import itertools, queue, random, threading
import numpy as np, torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset
from bench import bench
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
note = bench.notes.append
bench.watch(model)

def backward(rows):
    bench.rows = torch.as_tensor(rows).flatten().tolist()
    model(torch.tensor(bench.rows).float()[:, None]).mean().backward()

def update():
    before = model.bias.item()
    optimizer.step()
    bench.stepped(has_changed_model=model.bias.item() != before)
    optimizer.zero_grad()

def train(rows):
    backward(rows)
    update()
"""
"""The beginning of each script."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """The run as one node sees it."""

    index: int = 0
    nodes: int = 2
    """0 runs the script without a node."""
    size: int = 0
    """The samples in an epoch, of which the node is assigned a stretch; 0 for a script that asks for none."""
    batch: int = 1
    epochs: int = 0
    before: int = 0
    """The samples that the run has trained when the script starts."""
    weight: float = 1.0
    """What a sample counts toward the run's progress."""
    divides: bool = False
    cause: int = 0
    """The `Cause` for which the run shares only its backward passes."""

    def stretch(self) -> range:
        batches = -(-self.size // self.batch)
        start, stop = (batches * index // self.nodes * self.batch for index in (self.index, self.index + 1))
        return range(start, min(stop, self.size))


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    notes: list[Any]
    trained: list[list[int]]
    """The rows of each backward pass that has changed the model."""
    forwards: int
    """The computed forward passes."""
    steps: int
    """The steps that the script has made, dry ones included."""
    samples: int
    extra: int
    warnings: list[str]
    remarks: str
    restarts_for: int
    """The `Cause` for which the script has ended to start again; 0 if it has run to its end."""

    @property
    def rows(self) -> list[int]:
        return [row for rows in self.trained for row in rows]


def run_script(folder: Path, source: str, *batches: str, **setting: Any) -> Outcome:
    """Run `START` and a source. batches: the values of `--batches`. setting: the fields of `Setting`."""
    (script := folder / "train.py").write_text(START + textwrap.dedent(source))
    environment = {**os.environ, AUTO_VARIABLE: AutoOptions(batches=batches).encode(), "OMP_NUM_THREADS": "1"}
    with open(os.devnull) as nothing, open(folder / "log", "w") as log:
        files = [nothing.fileno(), log.fileno(), log.fileno()]
        process = _server().fork(environment, str(folder), files, str(script), json.dumps(asdict(Setting(**setting))))
    try:
        code = process.wait(on_clock(LIMIT_S))
    except subprocess.TimeoutExpired:
        process.kill()
        code = -1
    assert code == 0, f"exit {code}: " + (folder / "log").read_text()
    return Outcome(**json.loads((folder / "outcome.json").read_text()))


@functools.cache
def _server() -> ForkServer:
    return ForkServer.start("support.watched_script")


class Bench:
    """Notes what the script does, and plays the rest of the run."""

    def __init__(self, setting: Setting) -> None:
        self.notes: list[Any] = []
        self.rows: list[int] = []
        self.others = setting.size / len(setting.stretch()) - 1 if setting.size * setting.nodes else setting.nodes - 1
        """The samples that other nodes train for each further one of this node."""
        self._setting = setting
        self._counted = 0, 0
        self._samples = self._progress = float(setting.before)
        self._daemon = FakeDaemon()
        self._pending: list[list[int]] = []
        self._trained: list[list[int]] = []
        self._forwards = self._steps = 0

    def join(self) -> None:
        setting, go = self._setting, self._daemon._go

        def prepare() -> None:
            header = self.header
            self.set_nodes(setting.nodes)
            header.divides, header.cause = setting.divides, setting.cause
            if setting.weight < 1:
                header.weight = setting.weight
                header.rate_factor = 1.0
            header.assigned.run_seed = OPEN_SEED
            self._assign()
            self._advance()
            go()

        self._daemon._go = prepare
        RunSeed._wait = lambda _, own: own  # each node's script has the same
        AssignedSamples.release = lambda _: None  # no other node would take them
        os.environ["ADPSGD_TRAINER_FD"] = str(self._daemon.start())

    def set_nodes(self, count: int) -> None:
        write_place(self.header, DataParallelRank(self._setting.index, count))
        self.others *= count > 1

    def watch(self, model: Any) -> None:
        """Count the model's forward passes, and note the rows of its backward passes."""
        forward = model.forward

        def counted_forward(rows: Any) -> Any:
            self._forwards += 1
            return forward(rows)

        model.forward = counted_forward
        model.bias.register_hook(lambda _: self._pending.append(self.rows))

    def stepped(self, *, has_changed_model: bool) -> None:
        self._trained += self._pending * has_changed_model
        self._pending, self._steps = [], self._steps + 1
        if self._setting.nodes:
            self._advance()

    def outcome(self, warned: list[str]) -> Outcome:
        header = self.header if self._setting.nodes else None
        return Outcome(
            notes=self.notes,
            trained=self._trained,
            forwards=self._forwards,
            steps=self._steps,
            samples=header.samples if header else 0,
            extra=header.extra_samples if header else 0,
            warnings=warned,
            remarks=str(header.remarks) if header else "",
            restarts_for=header.own_cause if header and header.wants_restart else 0,
        )

    @property
    def header(self) -> Any:
        return self._daemon.model_buffer.header

    def _assign(self) -> None:
        setting, assigned = self._setting, self.header.assigned
        if setting.size:
            stretch = setting.stretch()
            for first in range(setting.before, setting.epochs * setting.size, setting.size):
                assigned.append(first + stretch.start, first + stretch.stop)
            assigned.supply = Supply.OVER

    def _advance(self) -> None:
        header = self.header
        samples, extra = header.samples - self._counted[0], header.extra_samples - self._counted[1]
        self._counted = header.samples, header.extra_samples
        self._samples += (1 + self.others) * samples
        self._progress += (1 + self.others) * (samples - extra)
        header.global_samples, header.weighted_samples = round(self._samples), round(self._progress)


def _main() -> None:
    (script, text), _ = serve(program_socket(), MODULES)
    import torch

    from adpsgd_node.auto import __main__ as auto

    torch.set_num_threads(1)
    setting = Setting(**json.loads(text))
    bench = Bench(setting)
    sys.modules["bench"] = types.SimpleNamespace(bench=bench)
    try:
        with warnings.catch_warnings(record=True, action="always") as warned:
            if setting.nodes:
                bench.join()
                sys.argv = ["auto", "test-run", script]
                try:
                    auto.main()
                except SystemExit:
                    if not bench.header.wants_restart:
                        raise
            else:
                exec(compile(Path(script).read_text(), script, "exec"), {"__name__": "__main__"})
        texts = [str(one.message) for one in warned if one.category is RuntimeWarning]
        Path("outcome.json").write_text(json.dumps(asdict(bench.outcome(texts))))
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    _main()
