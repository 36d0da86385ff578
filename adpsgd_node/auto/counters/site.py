"""Record the values that one possible counter of the script takes, and measure how it grows with the optimizer."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from types import FrameType
from typing import Protocol

BURST = 4096
BURST_S = 0.1
"""A loop that counts `BURST` values in less than `BURST_S` does not train, and is not slowed down any further."""


@dataclass(eq=False, slots=True, kw_only=True)
class Site:
    """A place in the script's source that may count its steps: an increment, or the header of a `for` loop.

    A *lap* is a sequence of values from the counter's start. A counter has several laps if it restarts in each epoch.
    """

    key: str
    file: str
    line: int
    module: str
    variable: str
    """The counter as the source spells it, such as `self.step`."""
    is_loop: bool
    """Whether the counter is the variable of a `for` loop."""
    named: bool = False
    """Whether `--counter` names it, or it follows as if named, as the loop computes its learning rate from it."""
    value: int | None = None
    """The counter's present value; None before the first value of a lap."""
    first: int = 0
    """The first value of the lap."""
    increment: int = 0
    """The difference between two successive values of a lap; 0 while it is not known."""
    length: int | None = None
    """Number of values in a lap of a `for` loop; None if it is not known."""
    reads_data: bool = False
    """Whether a `for` loop takes an item of other data with each value, as `enumerate(loader)` does."""
    has_batch: Callable[[int], bool] | None = None
    """For a range that ends with the training pass: returns whether a batch is left after so many rounds of the lap."""
    after_round: Callable[[], None] | None = None
    """Is called at the end of each round of a `for` loop."""
    has_schedules: bool = False
    """Whether the items of a `for` loop have further numbers, which jump with the counter."""
    laps: int = 0
    earlier_lap_was_whole: bool = False
    """Whether the lap of a `for` loop before the present one has had all of its `length` values."""
    counted: int = 0
    """Number of values that the lap has had so far, including those that were left out."""
    rounds: int = 0
    """Number of these values that the script has really had."""
    per_step: int = 0
    """Number of values in an optimizer step; 0 until two steps in a row have had the same number."""
    per_micro_batch: int = 0
    """Number of values in a micro-batch of a step that may be divided; 0 if the counter does not grow with these."""
    owed: int = 0
    """Number of values that the lap lacks, as divided steps have left out micro-batches."""
    follows: bool = False
    """Whether the counter follows the run."""
    retired: bool = False
    """Whether the site has proven to be no counter of steps; see `BURST`."""
    ticks: int = 0
    """Number of values since the last optimizer step."""
    _last_ticks: int = 0
    """Number of values before that step."""
    _counts_epochs: bool = False
    """Whether the first of these values came between two epochs."""
    _measured: tuple[int, int, int] = (0, 0, 0)
    """The number of the last step that followed a value, the values before that step, and the lap at that time."""
    _burst_began: float = field(default_factory=time.monotonic)

    @property
    def place(self) -> str:
        return f"{self.file}:{self.line}"

    @property
    def whole_value(self) -> int:
        """The value that the counter would have at the end of a step if no micro-batch had been left out."""
        return (self.value or 0) + self.owed * self.increment

    def note_micro_batches(self, whole: int) -> bool:
        """Note that the last step had so many micro-batches; return whether the counter has grown with each."""
        # In the script's first step, an increment that follows the optimizer has run once less.
        self.per_micro_batch = (self._last_ticks + 1) // whole if self._last_ticks > 1 else 0
        return self.per_micro_batch > 0

    def restart(self) -> None:
        """Note that the next value is the first of a lap."""
        self.value, self.earlier_lap_was_whole = None, self.length is not None and self.counted >= self.length

    def left_epoch(self) -> None:
        """Forget the values of an epoch that the script has left. A variable goes on with its restored value."""
        self.ticks = 0
        if not self.is_loop:
            self.value, self.laps = None, 0

    def count(self, value: int) -> int:
        """Note that the counter is about to take `value`; return how many values it is to leave out instead."""
        before, self.value = self.value, value
        if before is None or (value - before) * self.increment < 0:  # the script has set the counter back
            self.first, self.laps, self.counted, self.owed = value, self.laps + 1, 0, 0
            self.rounds = 0
        elif not self.per_step:
            self.increment = value - before
        if not self.ticks:
            SCRIPT.sites.append(self)
            self._counts_epochs = SCRIPT.driver is not None and SCRIPT.driver.is_between_epochs()
        self.ticks += 1
        if not self.ticks % BURST:
            now = time.monotonic()
            self.retired, self._burst_began = now - self._burst_began < BURST_S and not self.follows, now
        left_out = SCRIPT.driver.left_out(self) if self.follows and SCRIPT.driver else 0
        self.value += left_out * self.increment
        self.counted += 1 + left_out
        self.rounds += 1
        return left_out

    def stepped(self, step: int, left_out: int = 0) -> bool:
        """Note the optimizer step with this number; return whether it has changed `per_step`.

        left_out: the micro-batches that the step has left out, as it was divided.
        """
        ticks = self._last_ticks = self.ticks + left_out * self.per_micro_batch
        self.owed, self.ticks = self.owed + ticks - self.ticks, 0
        # The values between two steps say nothing if a lap has begun among them, as in a loop over micro-batches.
        # And a counter of epochs grows with each step while the script skips epochs.
        steady = self.increment and self.laps == self._measured[2] and not self._counts_epochs
        repeated = steady and self._measured[:2] == (step - 1, ticks)
        is_whole = steady or (
            self.counted + self.owed == ticks and not (self.is_loop or self._counts_epochs) and step > 1
        )
        self._measured = step, ticks if is_whole else 0, self.laps
        if changed := bool(repeated) and ticks != self.per_step:
            self.per_step = ticks
        return changed


class EpochLeft(BaseException):
    """Takes a script from the first batch of a trained epoch to the next iteration of its loop; see `leaving`."""


class Driver(Protocol):
    """What rewritten code calls of `following.CounterDriver`, which cannot be imported before torch."""

    is_between_epochs: Callable[[], bool]

    def left_out(self, site: Site) -> int: ...

    def read_called(self, frame: FrameType) -> None: ...

    def holds_back(self, file: str, line: int) -> bool: ...

    def stops(self, file: str, line: int) -> bool: ...

    def left(self, key: str) -> None: ...

    def iteration_began(self) -> None: ...

    def caught(self) -> tuple[type[BaseException], ...]: ...

    def handle(self, error: BaseException | None) -> None: ...


@dataclass(slots=True)
class ScriptState:
    """What rewritten code shares with the node."""

    sites: list[Site] = field(default_factory=list)
    """The sites that have counted since the last optimizer step."""
    driver: Driver | None = None
    """None until the script has joined."""
    epoch_loop: str = ""
    """The key of the running loop over epochs, if its epochs are recorded; else empty."""
    is_outside_run: bool = False
    """Whether all that the script trains from here on is outside the run, as a later fold is."""
    exit_cause: int = 0
    """The part of the latest test with several causes that has ended a loop; see `early_stopping`."""


SITES: dict[str, Site] = {}
"""The sites in all rewritten code, by the key with which that code calls `hooks`."""
LEAVABLE: set[str] = set()
"""The keys of the loops that catch `EpochLeft`."""
TRAINING_LOOPS: set[str] = set()
"""The key of the training's outermost loop. Of the nested loops of a function, only this one reports its end."""
SCRIPT = ScriptState()
