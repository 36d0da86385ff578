"""Follow one loop of the script through the micro-batches of its steps, and end a divided step early."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from adpsgd_node.source.accumulation import Form

MAX_UNSTEPPED = 8
"""Divided steps in a row that may end without an optimizer's step, as when `GradScaler` lowers its scale."""


@dataclass(eq=False, slots=True, kw_only=True)
class Index:
    """A variable of the script that counts micro-batches."""

    restarts: bool
    """Whether the script sets it back in each step."""
    is_argument: bool
    """Whether it belongs to a caller of the function that makes the steps."""
    follows_run: bool = False
    """Whether it is a counter that follows the run, and so itself skips the micro-batches that are left out."""
    value: int = 0
    began_at: int = 0
    """The value of `Window.left_out` when the index last began again."""


@dataclass(eq=False, slots=True, kw_only=True)
class Window:
    """A loop or function that may run once for each micro-batch. Until `next_part` is set, it only counts."""

    key: str
    form: Form
    file: str
    line: int
    obstacle: str = ""
    """What the script does in that line, if this alone keeps the steps whole."""
    sums: dict[int, bool] = field(default_factory=dict)
    """See `Verdict.sums`."""
    indices: dict[str, Index] = field(default_factory=dict)
    number: object = None
    """The script's number of micro-batches in a step, as last seen."""
    whole: int = 0
    """That number, once a step has confirmed it; 0 before."""
    part: int = 0
    next_part: int = 0
    """The micro-batches of the present step, and of the next one; 0 until a step is divided."""
    position: int = 0
    """The place of the present micro-batch in its step, from 0."""
    left_out: int = 0
    """The micro-batches that all earlier steps have left out."""
    gap: int = 0
    """Those that the present step leaves out, during its last micro-batch; 0 during the others."""
    backwards: set[int] = field(default_factory=set)
    """The numbers of backward passes that the micro-batches of the present step have had."""
    positions: dict[int, int] = field(default_factory=dict)
    """For each of the script's tests, the position at which it holds in a whole step."""
    is_idle: bool = False
    """Whether gradients were off when the present micro-batch began, as the same code also evaluates."""
    is_retired: bool = False
    """Whether the steps of this loop stay whole for good."""
    is_counted: bool = False
    """Whether the script has counted the present micro-batch toward its step, and not skipped it before its gate."""
    unstepped: int = 0
    """The divided steps in a row that have reached no optimizer."""
    on_stall: Callable[[], None] | None = None
    """Called when there are `MAX_UNSTEPPED` of these."""
    has_stepped: bool = True
    _began_at: int = 0
    """The value of `STEP.backwards` when the present micro-batch began."""

    @property
    def has_trained(self) -> bool:
        """Whether the present micro-batch has had a backward pass."""
        return STEP.backwards > self._began_at

    @property
    def _counts(self) -> bool:
        """Whether the present micro-batch is one of its step. A replayed CUDA graph trains without `backward`."""
        return self.has_trained or (self.is_counted and self.whole > 0)

    @property
    def is_divided(self) -> bool:
        """Whether the script's own tests no longer find the ends of its steps."""
        return self.part > 0 and not self.is_idle

    @property
    def weight(self) -> float:
        return self.whole / self.part if self.is_divided else 1.0

    def begin(self, *, position: int | None = None) -> None:
        """Note that a micro-batch begins. position: its place in an inner loop; None in other loops."""
        was_divided, is_inner = self.part > 0, position is not None
        if not self.has_stepped:
            self.end()
        if position is None:
            # A batch that the script skips does not count. And a step that `GradScaler` skips reaches no optimizer.
            position = 0 if self.has_stepped else self.position + self._counts
            begins_step = self.has_stepped or 0 < self.part <= position
        else:
            begins_step = not position
        if begins_step:
            self.unstepped = self.unstepped + 1 if was_divided and not self.has_stepped else 0
            if self.unstepped == MAX_UNSTEPPED and self.on_stall is not None:
                self.on_stall()
            position, self.part, self.has_stepped = 0, self.next_part, False
            self.left_out += self.gap
            self.backwards.clear()
            STEP.left_out += self.part and self.whole - self.part
        self.position, self._began_at, self.is_counted = position, STEP.backwards, is_inner
        self.gap = self.whole - self.part if position == self.part - 1 else 0
        STEP.windows[self] = None
        if self.part or was_divided:
            STEP.weight = self.weight

    def end(self) -> None:
        """Note the backward passes of the present micro-batch."""
        if self._counts:
            self.backwards.add(STEP.backwards - self._began_at)

    def shown(self, use: int, index: Index, operand: int, modulus: int, wanted: int | None, *, is_gate: bool) -> int:
        """Return the value that an expression of an index would have if no micro-batch were left out.

        The last micro-batch of a divided step stands for several. Of their values, it takes the one for which the
        script tests, if there is one.

        use: identifies the expression.
        modulus: the n of `operand % n`; 0 if the script takes no remainder.
        wanted: what the script compares the operand, or that remainder, with; None for the step's last value.
        """
        if modulus and wanted is not None and not self.whole:
            self.positions[use] = (self.position + wanted - operand) % modulus
        if not self.is_divided:
            return operand
        value = operand if index.restarts or index.follows_run else operand + self.left_out - index.began_at
        if modulus == self.whole and wanted is not None and use in self.positions:
            is_last, ahead = self.position == self.part - 1, self.positions[use] - self.position
            if is_gate and is_last and not index.follows_run:  # an epoch may have begun in the middle of a step
                self.gap = (wanted - value) % modulus
            return wanted if is_last and ahead > 0 else wanted - ahead
        if index.follows_run:
            return value
        ahead = self.gap if wanted is None else (wanted - value) % modulus if modulus else wanted - value
        return value + ahead if 0 <= ahead <= self.gap else value


@dataclass(slots=True)
class Step:
    """What the script's loops and backward passes share."""

    backwards: int = 0
    """Number of the script's backward passes so far."""
    weight: float = 1.0
    """The weight of a backward pass at present."""
    windows: dict[Window, None] = field(default_factory=dict)
    """The loops that have begun a micro-batch since the last optimizer step."""
    left_out: int = 0
    """The micro-batches that have been left out since the last optimizer step, including those of the present step."""
    to_leave_out: int = 0
    """Those that the next step leaves out; known before its first micro-batch."""


WINDOWS: dict[str, Window] = {}
"""The loops in all rewritten code, by the key with which that code calls `hooks`."""
STEP = Step()
