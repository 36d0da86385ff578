"""Run a script's source as a plain loop under `--auto`, on a node in the test's own process."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

from adpsgd_node.auto.loops import driver, hooks, rewriting, script_state
from adpsgd_node.auto.loops.driver import PlainDriver
from adpsgd_node.auto.loops.stack import place_of_reading
from adpsgd_node.auto.pace.paced_batches import PacedBatches
from adpsgd_node.config import AUTO_VARIABLE
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.resume.epochs import view
from adpsgd_node.settings.auto_options import AutoOptions
from adpsgd_node.source import frames, loop_code, scope
from adpsgd_node.trainer.dry.batch_copies import BatchCopies
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loader import AssignedLoader
from adpsgd_node.trainer.node import final_result, loop_of
from support.assigning_daemon import Script, scripts


class CountedScript:
    """Runs one source. It calls `train()` for a step, `backward()` and `update()` for its parts, and `note(value)`."""

    def __init__(self, script: Script, patch: pytest.MonkeyPatch, folder: Path) -> None:
        self.script, self._patch, self._path = script, patch, folder / "train.py"
        self.replays = True
        """Whether a restarted script replays all trained epochs, as with `--replay-epochs`."""
        self.loader_options: dict[str, Any] = {}
        """Further arguments of the DataLoader, such as its `batch_size`."""
        self.noted: list[Any] = []
        self.noted_after_finish: list[Any] = []
        self.warnings: list[str] = []
        self.said: list[str] = []
        self.driver: PlainDriver | None = None
        patch.setattr(driver, "warn", lambda text, options=(): self.warnings.append(" ".join((text, *options))))
        patch.setattr(driver, "say", self.said.append)

    @property
    def steps(self) -> int:
        """The steps that have changed the model."""
        return len(self.script.rates)

    @property
    def described_loop(self) -> str:
        return loop_of(self._node).driver.describe_loop("")

    @property
    def target(self) -> int:
        return self.script.header.script_target

    def run(self, source: str, *, others: float = 1, samples: int = 0, **run: Any) -> dict:
        """Run the source, and return its variables.

        others: the steps that other nodes make for each of this one.
        samples: the size of a data set with batches of 1, whose loader the source knows as `loader`.
        run: the arguments of `Script.join`.
        """
        source = textwrap.dedent(source).lstrip()
        self._path.write_text(source)
        self._patch.setenv(AUTO_VARIABLE, AutoOptions(replay_epochs=self.replays).encode())
        code = rewriting.rewritten(source.encode(), str(self._path), "__main__") or compile(source, self._path, "exec")
        if self.driver is not None:
            self.driver.release()
        script = self.script
        script.others, self._node = others, script.join(place=DataParallelRank(0, 2 if others else 1), **run)
        loop = loop_of(self._node)
        reading: list = []

        def collate(batch: list) -> Any:
            if not loop.steps.tried:  # the first place is this function
                reading[:] = place_of_reading()[1:]
            return torch.tensor(batch)

        self.driver = loop.drive_by(PlainDriver(loop, has_loader=samples > 0))
        loader = self._paced_loader(range(samples), collate) if samples else loop.steps.fix_batch_size()
        self.driver.begin(reading)
        variables = {"__name__": "__main__", "loader": loader, "optimizer": script.optimizer, "note": self.note}
        variables |= {"train": self.train, "backward": lambda: script.backward([0]), "update": script.step}
        variables["script"] = script
        run_code(code, variables)
        return variables

    def _paced_loader(self, data: Any, collate: Any) -> DataLoader:
        plain_driver, copies = self.driver, BatchCopies()

        class Loader(DataLoader):
            def __iter__(self) -> PacedBatches:
                return PacedBatches(assigned, plain_driver.cadence, plain_driver.scheduler, copies)

        loader = Loader(data, collate_fn=collate, **self.loader_options)
        assigned = AssignedLoader(loader, loop_of(self._node), DataLoader.__iter__)
        return loader

    def train(self) -> None:
        self.script.backward([0])
        self.script.step()

    def note(self, value: Any) -> None:
        self.noted.append(value)
        self.noted_after_finish += [value] * self.finished

    @property
    def finished(self) -> bool:
        return final_result(self._node) is not None


# The stack of a script ends at the file that runs it, so that file must have none of the script's functions.
_RUNNER = "<runner>"
run_code = eval(compile("lambda code, variables: exec(code, variables)", _RUNNER, "eval"))


def counted_scripts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[CountedScript]:
    """As a fixture: yield a script, and forget its loops afterwards."""
    monkeypatch.setattr(frames, "_RUNNER", _RUNNER)
    # The lists in which these helpers note the steps are no data of the script.
    monkeypatch.setattr(loop_code, "is_installed", lambda path: not path.startswith(str(tmp_path)))
    monkeypatch.setattr(view, "UNREAD", (*view.UNREAD, "support"))
    monkeypatch.setattr(script_state.SCRIPT, "driver", None)
    monkeypatch.setattr(hooks, "is_compiling", torch.compiler.is_compiling)
    monkeypatch.setattr(hooks, "is_loader", lambda thing: isinstance(thing, DataLoader))
    with scripts(monkeypatch) as script:
        yield (counted := CountedScript(script, monkeypatch, tmp_path))
    if counted.driver is not None:
        counted.driver.release()
    ITERATIONS.stop()
    for table in (script_state.SCRIPT.rounds, rewriting.SOURCES, script_state.TRAINING_LOOPS):
        table.clear()
    scope.AROUND_TRAINING.clear()
