"""Run a script's source with its counters rewritten, on a node in the test's own process."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

from adpsgd_node.auto.counters import advice, hooks, repeat, rewriting, site
from adpsgd_node.auto.counters.epochs import place_of_reading
from adpsgd_node.auto.counters.following import CounterDriver
from adpsgd_node.auto.means import hooks as mean_hooks
from adpsgd_node.auto.means.share import Shares
from adpsgd_node.config import AUTO_VARIABLE
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.resume.epochs import view
from adpsgd_node.settings.auto_options import AutoOptions
from adpsgd_node.source import frames, loop_code, scope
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
        patch.setattr(advice, "warn", lambda text, options=(): self.warnings.append(" ".join((text, *options))))
        patch.setattr(advice, "say", self.said.append)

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

    def run(
        self, source: str, *, others: float = 1, counter: tuple[str, ...] = (), samples: int = 0, **run: Any
    ) -> dict:
        """Run the source, and return its variables.

        others: the steps that other nodes make for each of this one.
        samples: the size of a data set with batches of 1, whose loader the source knows as `loader`.
        run: the arguments of `Script.join`.
        """
        source = textwrap.dedent(source).lstrip()
        self._path.write_text(source)
        self._patch.setenv(AUTO_VARIABLE, AutoOptions(counter=counter, replay_epochs=self.replays).encode())
        code = rewriting.rewritten(source.encode(), str(self._path), "__main__") or compile(source, self._path, "exec")
        script = self.script
        script.others, self._node = others, script.join(place=DataParallelRank(0, 2 if others else 1), **run)
        loop = loop_of(self._node)
        reading: list = []

        def collate(batch: list) -> Any:
            if not loop.steps.tried:  # the first place is this function
                reading[:] = place_of_reading()[1:]
            return torch.tensor(batch)

        loader = (
            self._node.loader(DataLoader(range(samples), collate_fn=collate, **self.loader_options))
            if samples
            else loop.count_by_steps()
        )
        self._patch.setattr(mean_hooks, "shares", Shares(loop, loader) if samples else None)
        loop.drive_by(CounterDriver(loop, reading, lambda _: None))
        variables = {"__name__": "__main__", "loader": loader, "optimizer": script.optimizer, "note": self.note}
        variables |= {"train": self.train, "backward": lambda: script.backward([0]), "update": script.step}
        variables["script"] = script
        run_code(code, variables)
        return variables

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
    """As a fixture: yield a script, and forget its counters afterwards."""
    monkeypatch.setattr(frames, "_RUNNER", _RUNNER)
    # The lists in which these helpers note the steps are no data of the script.
    monkeypatch.setattr(loop_code, "is_installed", lambda path: not path.startswith(str(tmp_path)))
    monkeypatch.setattr(view, "UNREAD", (*view.UNREAD, "support"))
    monkeypatch.setattr(site.SCRIPT, "driver", None)
    monkeypatch.setattr(hooks, "is_compiling", torch.compiler.is_compiling)
    monkeypatch.setattr(hooks, "is_loader", lambda thing: isinstance(thing, DataLoader))
    with scripts(monkeypatch) as script:
        yield CountedScript(script, monkeypatch, tmp_path)
    for table in (site.SITES, site.SCRIPT.sites, rewriting.SOURCES, hooks.reads, repeat.REPEATED):
        table.clear()
    site.TRAINING_LOOPS.clear()
    scope.AROUND_TRAINING.clear()
