"""Report which counters follow the run, and warn where a counter gives another result than on one machine."""

from __future__ import annotations

import linecache
import os
from collections import defaultdict

from adpsgd_node.auto.counters import habits
from adpsgd_node.auto.counters.site import Site
from adpsgd_node.auto.counters.stack import Stack
from adpsgd_node.auto.say import say
from adpsgd_node.config import auto_options
from adpsgd_node.core.loop.counter import MAX_VISITS, Jump
from adpsgd_node.settings.auto_options import NO_COUNTER
from adpsgd_node.source.syntax import SOURCES, last_name
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.reporting.warning import warn

SAMPLES = 4
"""Number of first steps in which the variables of a library's loops are read, to find a counter among them."""

_WITHOUT = ("--counter", NO_COUNTER)


class Advice:
    """The messages about the counters of one script."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._following: list[Site] = []
        self._own: list[Site] = []
        """The sites that grow with the optimizer, but count only this node's steps."""
        self._saves_last: Site | None = None
        """One of these sites that numbers the batches of an epoch, if the script saves at its last value."""
        self._announced: list[Site] = []
        self._misuses: dict[str, None] = {}
        """The warnings that are due at the first jump."""
        self._in_library = defaultdict[str, list[object]](list)
        """The values in the first steps of each variable that may end a loop in a library, by `MODULE:NAME`."""
        self._samples = 0
        self._scales_rate = self._is_checked = False
        self._may_be_early = True
        """Whether a counter may still prove to grow with the optimizer."""
        self._knows_rate: bool | None = None
        """The result of `_rate_by_hand`; None before the script has set a rate by hand."""
        loop.rates.knows_counter = self._rate_by_hand

    def read(self, stack: Stack, in_step: list[Site], following: list[Site]) -> None:
        """Note what the running functions do with the counters. in_step: all sites that grow with the optimizer."""
        for site in (site for site in following if site not in self._following):
            self._scales_rate |= any(habits.scales_rate_in_each_step(loop.node) for loop in stack.loops[-1:])
            for running in (one for one in stack.frames if one.has(site.file, site.line)):
                for line, what in habits.misuses(running.scope, site.variable):
                    code = linecache.getline(site.file, line).strip()[:100]
                    self._misuses[
                        f"the counter {site.variable} leaves out the steps of other nodes, but `{code}` "
                        f"({_shown(site.file)}:{line}) {what}. If the training depends on that line, let it use a "
                        "counter of its own, or keep all counters as they are"
                    ] = None
        self._following, self._own = following, [site for site in in_step if site not in following]
        self._saves_last = next((site for site in self._own if self._saves_at_last_batch(stack, site)), None)
        self._samples += 1
        for loop in stack.loops if self._samples <= SAMPLES and not following else ():
            if loop.running.scope.file not in SOURCES:
                names = [name for way_out in loop.exits for name in way_out.variables]
                for name in dict.fromkeys((*names, *loop.range_variables)):
                    self._in_library[f"{loop.running.module}:{_as_option(name)}"].append(loop.running.number(name))

    def announce(self, following: list[Site]) -> None:
        """Name the counters that follow the run, unless they were named already."""
        if new := [site for site in following if site not in self._announced]:
            self._announced += new
            names = " and ".join(f"{site.variable} ({_shown(site.file)}:{site.line})" for site in new)
            if not self._loop.rank.index:
                say(f"the run's step is shown by the script's counter{'s' * (len(new) > 1)} {names}")

    def decided(self, jump: Jump) -> None:
        """Warn of what a jump changes."""
        while jump.steps and self._misuses:
            warn(self._misuses.popitem()[0], options=_WITHOUT)
        if jump.missed is not None:
            warn(
                f"the script changes its state every {jump.missed.period} steps, but this node has joined more than "
                f"{MAX_VISITS} of these changes late, and leaves them out. Compute that state from the step"
            )

    def after_step(self, *, may_be_early: bool) -> None:
        """Warn once if several nodes train, but the script's loop ends by a count that does not follow the run."""
        counters = [name for name, values in self._in_library.items() if _grows_evenly(values)]
        self._may_be_early, self._loop.check.knows_counter = (
            may_be_early,
            bool(may_be_early or self._following or counters),
        )
        if self._saves_last is not None and not may_be_early and self._loop.nodes() > 1:
            name, self._saves_last = self._saves_last.variable, None
            warn(
                f"the script saves when {name} shows the last batch of an epoch, but {name} counts only this node's "
                "batches, so that file is rarely written",
                options=("--counter", name),
            )
        if self._is_checked or may_be_early or self._following or self._loop.nodes() == 1:
            return
        self._is_checked = True
        if counters:
            warn(
                f"the training loop in {counters[0].partition(':')[0]} ends by its own count of steps, so each node "
                "makes all steps, and no time is saved",
                options=("--counter", counters[0]),
            )
        elif not self._loop.passes.sizes and not auto_options().batches:
            warn(
                "the script has neither a DataLoader nor a counter of steps that ends its loop, so each node runs the "
                "whole loop, and no time is saved. Write the loop as `for step in range(N):`, or name the variable "
                "that it takes its batches from with --batches NAME"
            )

    def resumed(self, untrained: int) -> None:
        """Warn if the script has resumed at a later step than the run's model has. untrained: the steps in between."""
        if untrained:
            warn(
                f"the script's own checkpoint is {untrained} steps ahead of the run's model, so these steps are not "
                "trained. To train them, start the script without its own checkpoint"
            )

    def ends_loop(self) -> None:
        say("the run has reached its target, and the script's loop has no end of its own, so the script ends here")

    def _saves_at_last_batch(self, stack: Stack, site: Site) -> bool:
        if (shape := self._loop.passes.shape) is None or not site.reads_data:
            return False
        last = site.first + (shape.length - 1) * site.increment
        return any(wait.saves and not wait.period and wait.holds(last) for wait in stack.waits(site).values())

    def _rate_by_hand(self) -> bool:
        """Warn if a rate that the script sets by hand hangs on a counter that does not follow the run.

        Returns False if nothing is known of the counter, so that the usual warning applies.
        """
        if self._may_be_early or self._knows_rate is not None:
            return self._may_be_early or bool(self._knows_rate)
        inputs = habits.rate_inputs()
        own = [_as_option(site.variable) for site in self._own if last_name(site.variable) in inputs]
        if own:
            warn(
                f"the script computes its learning rate from {own[0]}, which counts only this node's steps, so the "
                "schedule lags behind the run",
                options=("--counter", own[0]),
            )
        self._knows_rate = bool(own) or (self._loop.check.knows_counter and not self._scales_rate)
        return self._knows_rate


def _grows_evenly(values: list[object]) -> bool:
    """Return whether a variable has grown by the same whole number in each of the last steps."""
    whole = [value for value in values[1:SAMPLES] if type(value) is int]
    return len(whole) == SAMPLES - 1 and whole[2] - whole[1] == whole[1] - whole[0] != 0


def _as_option(variable: str) -> str:
    """Return a variable as `--counter` takes it, without characters that a shell would interpret."""
    return variable if "[" not in variable else last_name(variable)


def _shown(file: str) -> str:
    """Return a file's path from the working folder, if the file lies below that folder."""
    return file.removeprefix(os.getcwd() + os.sep)
