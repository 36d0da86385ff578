"""Stop a script, and start it again on the same node's folder, all in the test's own process."""

from __future__ import annotations

import contextlib
import itertools
import logging
import sys
import textwrap
import types
from pathlib import Path

import pytest

from adpsgd_node.trainer.reporting import skipped_epochs
from support.counted_script import counted_scripts

HEAD = """
import collections, functools, itertools, multiprocessing, os, random, signal, time, numpy, torch, library
from torch.optim.lr_scheduler import *
model, group = script.model, optimizer.param_groups[0]
class Box:
    level = 0
def progress(): return script.header.global_samples
def score(): return abs(progress() - 20) / 10
def join():
    if not loader and not vars(library.hidden).setdefault("has_joined", False):
        library.hidden.has_joined = True
        script.node._loop.driver.begin([])  # without a loader, a script joins just before its first step
def learn(seen):
    if progress() >= int(os.environ["STOP"]): raise KeyboardInterrupt
    before = progress()
    backward()
    join()
    update()
    if progress() > before: note((before, round(script.rates[-1], 9), repr(seen)))
"""
"""An epoch has 10 steps, and the model is best after the second one."""


def script(setup: str = "", after: str = "", seen: str = "0", *, before: str = "", step: str = "") -> str:
    """Return a script of six epochs, which notes `seen` in each step, and its number after each epoch."""
    body = f"{before}\nfor batch in loader:\n    learn({seen})\n{textwrap.indent(step, '    ')}\n{after}\nnote(epoch)\n"
    return f"{setup}\nfor epoch in range(6):\n{textwrap.indent(body, '    ')}"


class Machine:
    """Starts scripts on one node's folder."""

    def __init__(self, patch: pytest.MonkeyPatch, folder: Path) -> None:
        self.said: list[str] = []
        self.warnings: list[str] = []
        self.kept = folder / "kept"
        self._patch, self._folder, self._numbers = patch, folder, itertools.count()
        patch.setattr(skipped_epochs, "inform", self.said.append)
        patch.setattr("adpsgd_node.auto.loops.rounds.inform", self.said.append)
        patch.setattr("adpsgd_node.trainer.loop.warn", self.warnings.append)
        patch.chdir(folder)

    def start(self, source: str, *, stop: int = 999, replays: bool = False, **run) -> tuple[list, list[int]]:
        """Return what the steps have seen, and the epochs that have run to their end."""
        library = types.ModuleType("library")
        exec("level = 0\ndef raise_level():\n    global level\n    level += 1", vars(library))
        library.hidden = logging.Filter()  # the node reads no object of that package
        self._patch.setitem(sys.modules, "library", library)
        self._patch.setenv("STOP", str(stop))
        self._patch.setenv("LEVEL", "0")
        self.said.clear()
        samples = 10 * ("loader" in source)
        (folder := self._folder / f"start-{next(self._numbers)}").mkdir()
        with contextlib.contextmanager(counted_scripts)(self._patch, folder) as counted:
            counted.replays = replays
            with contextlib.suppress(KeyboardInterrupt):
                counted.run(HEAD + source, samples=samples, others=0, **{"script_folder": str(self.kept), **run})
        return [note for note in counted.noted if type(note) is tuple], [at for at in counted.noted if type(at) is int]

    def restart(self, source: str, at: int = 40, **run) -> list[int]:
        """Check that the steps after a stop are those without one, and return the epochs that have run."""
        expected, _ = self.start(source, script_folder="")
        self.start(source, stop=at)
        steps, epochs = self.start(source, before=at, **run)
        assert steps == expected[at:], (steps, expected[at:])
        assert steps
        return epochs
