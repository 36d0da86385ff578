"""Show what `--auto` has understood of a script: once after its first steps, and at any time in `explain`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import nn

from adpsgd_node.auto.choice import described
from adpsgd_node.auto.say import say
from adpsgd_node.resume.training_folders import FIRST
from adpsgd_node.source.frames import running_frames
from adpsgd_node.source.syntax import shown_place
from adpsgd_node.system.source_files import is_installed
from adpsgd_node.text import printable
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.reporting.warning import tell_daemon
from adpsgd_node.wire.script_warning import Purpose

FIRST_STEPS = 8
"""Steps after which the summary is shown. The loop's length and its accumulation have usually shown by then."""
FIRST_S = 60.0
"""Time after which a script with slow steps gets its summary, at the end of a step."""
UPDATE_S = 2.0
"""Least time between two updates for `explain`."""
MAX_UPDATE_STEPS = 256
"""Most steps between two updates. The steps in between do not even read the clock."""


class Subject(NamedTuple):
    """What the script trains, as it was when the script joined."""

    model: str
    data: str
    place: str
    """File and line of the training in the script's own code."""


def subject_of(model: nn.Module, optimizers: Sequence[Any], loader: object) -> Subject:
    """Describe a training by the names that the running script has for its parts."""
    trainers = " and ".join(described(getattr(optimizer, "optimizer", optimizer)) for optimizer in optimizers)
    frames = running_frames()
    own = [running for running in frames if not is_installed(running.scope.file)] or frames
    return Subject(
        model=f"{described(model)}, trained by {trainers}",
        data="the script's own batches" if loader is None else described(loader),
        place=shown_place(own[0].scope.file, own[0].line) if own else "a place without source",
    )


class Summary:
    """The summary of one loop, which calls `update` when that is due."""

    def __init__(self, loop: Loop, subject: Subject) -> None:
        self._loop, self._subject = loop, subject
        self._began_s = time.monotonic()
        self._sent = ""
        self._is_shown = self._had_target = False
        loop.division.says_why = False

    def update(self, is_last: bool) -> int:
        """Pass the present state to the daemon, and show it if that is due. Return the steps until the next update."""
        loop = self._loop
        rows = {
            "model": self._subject.model,
            "data": self._data(),
            "loop": loop.driver.describe_loop(self._subject.place),
            "target": self._target(),
            "steps": self._steps(),
            "way": loop.way.describe(),
            "differs": self._differences(),
        }
        text = "\n".join(f"  {name + ':':9}{printable(value)}" for name, value in rows.items())
        if text != self._sent:
            self._sent = text
            tell_daemon(Purpose.SUMMARY, text)
        age_s = time.monotonic() - self._began_s
        has_target = self._target_samples() > 0
        if self._is_shown and self._had_target and not has_target:
            say(f"the loop is not what it first seemed, so the run's target is {rows['target']}")
        self._had_target = has_target
        # A node that is stopped in its first steps has yet to see the script's loop.
        is_short_run = is_last and not (loop.is_leaving or loop.host.header.wants_restart)
        if not self._is_shown and (is_short_run or loop.steps.made >= FIRST_STEPS or age_s >= FIRST_S):
            self._is_shown = loop.division.says_why = True
            which = "the run" if loop.host.number == FIRST else f"training {loop.host.number}"
            say(f"{which} trains this:\n{text}")
        if not self._is_shown:
            return 1
        return min(MAX_UPDATE_STEPS, 1 + int(loop.steps.tried * UPDATE_S / age_s))

    def _data(self) -> str:
        if size := self._loop.epoch_samples:
            return f"{self._subject.data}, with {size:,} samples in an epoch"
        return f"{self._subject.data}, with an unknown number of samples"

    def _target_samples(self) -> int:
        return self._loop.run().target or self._loop.host.header.script_target

    def _target(self) -> str:
        loop = self._loop
        samples, size = self._target_samples(), loop.epoch_samples
        if not samples and loop.host.number != FIRST:
            return "not yet known"
        if not samples and size:
            return (
                "not yet known. If the loop saves the final model, start the nodes with --epochs N, --steps N or "
                "--samples N, where N counts all stages that this optimizer trains"
            )
        if not samples:
            return "not yet known; --steps N gives one"
        if size and samples % size == 0:
            return "1 epoch" if samples == size else f"{samples // size:,} epochs"
        return f"{loop.steps.steps_at(samples - 1) + 1:,} steps of one machine"

    def _steps(self) -> str:
        division = self._loop.division
        if division.why_whole:
            return division.why_whole
        if division.whole <= 1 or not division.is_on or self._loop.host.header.keeps_whole:
            return "whole"
        if division.part < division.whole:
            return f"divided: this node computes {division.part} of {division.whole} micro-batches"
        return f"whole at present; several nodes can share the {division.whole} micro-batches of each"

    def _differences(self) -> str:
        loop = self._loop
        loss = "" if loop.way.is_backward_only else ", and may repeat the last loss"
        usual = f"steps that other nodes train change no weights{loss}; each script "
        return usual + (
            "has its own weights until it validates" if loop.agreement.is_on else "validates its own weights"
        )
