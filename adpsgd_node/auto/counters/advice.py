"""Report which counters follow the run, and warn where a counter gives another result than on one machine."""

from __future__ import annotations

import ast
import time
from collections import defaultdict
from typing import NamedTuple

from adpsgd_node.auto.counters.site import Site
from adpsgd_node.auto.counters.stack import OpenLoop, Stack
from adpsgd_node.auto.say import say
from adpsgd_node.config import auto_options
from adpsgd_node.core.loop.carry import Carry, Effect
from adpsgd_node.core.loop.counter import MAX_VISITS, Jump
from adpsgd_node.settings.auto_options import NO_COUNTER, names_variable
from adpsgd_node.source import habits
from adpsgd_node.source.loops import end_value, rounds_of
from adpsgd_node.source.stages import trains_again
from adpsgd_node.source.syntax import SOURCES, last_name, quoted, shown_place, variables
from adpsgd_node.source.uses import Use, Uses
from adpsgd_node.system.source_files import is_installed
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.reporting.warning import log_decision, warn

SAMPLES = 4
"""Number of first steps in which the variables of a library's loops are read, to find a counter among them."""
NAMED_STEPS = 16
"""Steps that change the model, after which a counter that `--counter` names is expected to follow."""
TARGET_WAIT_S = 5.0
"""Time after the first step by which the script has heard of a target that an option gives."""

_WITHOUT = ("--counter", NO_COUNTER)


class _OuterLoop(NamedTuple):
    """A library's loop over epochs, as it was at the script's first step."""

    place: str
    rounds: int | None
    has_stages: bool
    """Whether the script may train again after this loop, so that its rounds are not all epochs."""
    began_at: float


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
        self._is_checked = False
        self._may_be_early = self.knows_counter = True
        """`_may_be_early`: whether a counter may still prove to grow with the optimizer; see also `LoopDriver`."""
        self._uses = Uses()
        self._unchecked = True
        """Whether `_uses` has yet to be checked for what lags behind the run."""
        self._explains_rate: bool | None = None
        """The result of `explains_rate` for `_uses`; None before the script has set a rate by hand."""
        self._named = list(auto_options().counter)
        """The values of `--counter` that have not been checked."""
        self._outer: _OuterLoop | None = None
        """None without a library's loop over epochs, and once it is decided whether to ask for `--epochs`."""
        self._may_have_fixed_epochs = False
        """Whether a library takes the batches by `next`, and has yet to be checked for the length of its epochs."""
        self._said: set[str] = set()

    def begin(self, stack: Stack, depth: int | None) -> None:
        """Note a loop over epochs that is in a library, at the first step. depth: see `EpochLoop.depth`."""
        if len(stack.loops) < 2:
            return
        loop = stack.epoch_loop(depth)
        running = loop.running
        if is_installed(running.scope.file) and running.module != "__main__":
            has_stages = loop is not stack.loops[0] or trains_again(stack.frames)
            self._outer = _OuterLoop(running.module, rounds_of(loop.node, running), has_stages, time.monotonic())
            self._may_have_fixed_epochs = depth is None

    def read(self, stack: Stack, in_step: list[Site], following: list[Site], uses: Uses) -> None:
        """Note what the running functions do with the counters. in_step: all sites that grow with the optimizer."""
        self._uses, self._unchecked, self._explains_rate = uses, True, None
        for site in (site for site in following if site not in self._following):
            for running in (one for one in stack.frames if one.has(site.file, site.line)):
                for line, what in habits.misuses(running.scope, site.variable, uses.other_powers):
                    self._misuses[
                        f"the counter {site.variable} leaves out the steps of other nodes, but "
                        f"{_line(site.file, line)} {what}. If the training depends on that line, let it use a counter "
                        "of its own, or keep all counters as they are"
                    ] = None
        self._following, self._own = following, [site for site in in_step if site not in following]
        self._saves_last = next((site for site in self._own if self._saves_at_last_batch(stack, site)), None)
        self._samples += 1
        for loop in stack.loops if self._samples <= SAMPLES and not following else ():
            if loop.running.scope.file not in SOURCES:
                for name in self._limited(stack, loop):
                    self._in_library[f"{loop.running.module}:{_as_option(name)}"].append(loop.running.number(name))

    def _limited(self, stack: Stack, loop: OpenLoop) -> list[str]:
        """Return the variables that would end a loop by counting. The index of an epoch's batches ends only that."""
        exits = [(name, way_out) for way_out in loop.exits for name in way_out.variables]
        names = [
            name for name, one in exits if any(end_value(loop.running, one, name, by) is not None for by in (1, -1))
        ]
        indices = variables(loop.node.target) if isinstance(loop.node, ast.For) and loop is not stack.loops[0] else []
        return list(dict.fromkeys((*(name for name in names if name not in indices), *loop.range_variables)))

    def announce(self, following: list[Site]) -> None:
        """Note the counters that follow the run."""
        for site in following:
            if site not in self._announced:
                self._announced.append(site)
                evidence = {"place": site.place, "first": site.first, "values_in_step": site.per_step}
                log_decision(f"the counter {site.variable} follows the run", evidence)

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
        self._may_be_early, self.knows_counter = may_be_early, bool(may_be_early or self._following or counters)
        # In MONAI's engine, for one. The user must hear that before any advice, as no option would help.
        if self._may_have_fixed_epochs and not may_be_early:
            self._may_have_fixed_epochs = False
            if not self._following:
                self._is_checked |= self._loop.check.check_fixed_epochs()
        is_due = self._outer is not None and time.monotonic() > self._outer.began_at + TARGET_WAIT_S
        if is_due and not self._may_have_fixed_epochs:
            self.ask_for_epochs()
        if self._named and self._loop.steps.made >= NAMED_STEPS:
            self._check_named()
        if self._unchecked and not may_be_early and self._loop.nodes() > 1:
            self._unchecked = False
            self._warn_of_lag(of_rate=False)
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
            self._loop.check.note_all_steps()
            warn(
                f"the training loop in {counters[0].partition(':')[0]} ends by its own count of steps, so each node "
                "makes all steps, and no time is saved",
                options=("--counter", counters[0]),
            )
        elif not self._loop.passes.sizes and not auto_options().batches:
            self._loop.check.note_all_steps()
            warn(
                "the script has neither a DataLoader nor a counter of steps that ends its loop, so each node runs the "
                "whole loop, and no time is saved. Write the loop as `for step in range(N):`, or name the variable "
                "that it takes its batches from with --batches NAME"
            )

    def ask_for_epochs(self) -> None:
        """Advise `--epochs`, once, if a library's loop over epochs has given the run no target."""
        loop, outer = self._loop, self._outer
        if outer is None:
            return
        self._outer = None
        has_target = loop.run().target or loop.host.target_steps or loop.driver.inferred_target
        if has_target or loop.check.has_fixed_epochs or loop.passes.shape is None or loop.passes.shape.endless:
            return
        needed = "the epochs of all stages together" if outer.has_stages else "the script's number of epochs"
        warn(
            f"the loop over epochs in {outer.place} gives the run no target, so the nodes may not agree on a model "
            f"before that loop saves its last file. The run needs {needed}",
            options=("--epochs", str(outer.rounds) if outer.rounds and not outer.has_stages else "N"),
        )

    def left_out(self, carry: Carry) -> None:
        """Warn of a statement that runs less often than on one machine."""
        self._warn(
            f"{_line(carry.file, carry.line)} carries a value from step to step, but this node makes only a part of "
            f"the steps, so the {'learning rate' if carry.feeds_rate else 'loss'} may differ from one machine's. "
            "Compute that value from a counter of steps, or use a scheduler of torch"
        )

    def trains_after_end(self) -> None:
        """Warn that the script has more training than its source has shown."""
        option = "give --epochs the epochs of all stages together, or " if self._loop.passes.shape is not None else ""
        if self._warn(
            "the script trains on after the loop that the node took for its whole training, so the run's model lacks "
            f"these steps. To train them, {option}call all stages from one loop, and start the nodes with --fresh"
        ):
            self._loop.host.header.add_remark("the script made further steps, which the run's model lacks")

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

    def explains_rate(self) -> bool:
        """Return whether a rate that the script sets by hand comes from the run's step, or has got a warning here."""
        if self._explains_rate is None and not self._may_be_early:
            self._warn_of_lag(of_rate=True)
            traced = [one.feeds_rate for one in self._uses.variables] + [
                one.feeds_rate for _, one in self._uses.carries
            ]
            self._explains_rate = any(traced) or any(site.has_schedules for site in self._following)
        return self._explains_rate is not False

    def _warn_of_lag(self, *, of_rate: bool) -> None:
        """Name what the rate, or else the loss, is computed from, if that does not follow the run."""
        what = "its learning rate" if of_rate else "a part of its loss"
        kept_up = {carry.key for _, carry in self._uses.carries} if self._following else set()
        lagging = [one for one in self._uses.variables if not (self._follows(one) or one.key in kept_up)]
        for use in (one for one in lagging if one.feeds_rate == of_rate):
            name = f"{use.module}:" * is_installed(use.file) + _as_option(use.variable)
            is_named = any(names_variable(one, use.module, use.variable) for one in auto_options().counter)
            self._warn(
                f"the script computes {what} from {use.variable} ({shown_place(use.file, use.line)}), which counts "
                "only this node's steps, so the schedule lags behind the run",
                ("--counter", name) if use.is_count and not is_named else (),
            )
        for _, carry in () if self._following or lagging else self._uses.carries:
            if carry.feeds_rate == of_rate and (of_rate or not (carry.effect is Effect.SETS or carry.may_be_data)):
                self.left_out(carry)

    def _follows(self, use: Use) -> bool:
        sites = (site for site in self._following if site.key == use.key)
        return any(site.variable == use.variable or site.has_schedules for site in sites)

    def _check_named(self) -> None:
        while self._named:
            option = self._named.pop(0)
            if not any(names_variable(option, site.module, site.variable) for site in self._announced):
                warn(
                    f"--counter {option} has no effect: no variable of that name has grown with each optimizer step, "
                    "by `+=` or as the number of a `for` loop. Correct the name, or leave the option out. Name a "
                    "variable of an installed library as MODULE:NAME"
                )

    def _warn(self, message: str, options: tuple[str, ...] = ()) -> bool:
        """Show a warning; return False if it was shown before."""
        if is_new := message not in self._said:
            self._said.add(message)
            warn(message, options=options)
        return is_new


def _line(file: str, line: int) -> str:
    return f"{quoted(file, line)} ({shown_place(file, line)})"


def _grows_evenly(values: list[object]) -> bool:
    """Return whether a variable has grown by the same whole number in each of the last steps."""
    whole = [value for value in values[1:SAMPLES] if type(value) is int]
    return len(whole) == SAMPLES - 1 and whole[2] - whole[1] == whole[1] - whole[0] != 0


def _as_option(variable: str) -> str:
    """Return a variable as `--counter` takes it, without characters that a shell would interpret."""
    return variable if "[" not in variable else last_name(variable)
