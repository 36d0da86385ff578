"""Find out whether an optimizer's hooks run inside the step of another optimizer, or of the same one.

A wrapper such as Lookahead steps the optimizer inside it. And torch calls the hooks a second time for `super().step()`,
if the process has ever created an optimizer of the base class. Counting the hooks' calls does not tell these cases from
a step after one that has raised, as torch calls no hook after an exception. So if a step seems to be running, the
Python stack decides. A usual step never reads the stack.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from types import FrameType

from torch.optim import Optimizer


class RunningSteps:
    """The steps of some optimizers that have begun and not ended, by the optimizers' indices, the outermost first."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._ids = {id(optimizer) for optimizer in optimizers}
        self._begun: tuple[int, ...] = ()
        """The running steps, and after them any that have raised."""

    def enter(self, index: int) -> tuple[int, ...]:
        """Note from a pre-hook that a step of optimizer `index` begins; return the steps around it."""
        around = self._around() if self._begun else ()
        self._begun = (*around, index)
        return around

    def leave(self) -> tuple[int, ...]:
        """Note from a post-hook that a step ends; return the steps around it."""
        self._begun = self._around() if self._begun[1:] else ()
        return self._begun

    def has_any(self) -> bool:
        """Return whether the caller runs inside one of the steps."""
        return bool(self._begun) and self._depth() > 0

    def _around(self) -> tuple[int, ...]:
        """Return the steps around the one whose hook is running."""
        return self._begun[: max(self._depth() - 1, 0)]

    def _depth(self) -> int:
        """Return how many steps of the optimizers are on this thread's stack."""
        # torch's function that calls the hooks is found by its name, as torch.compile may replace its code object.
        caller, depth = Optimizer.profile_hook_step(lambda: None).__code__, 0
        frame: FrameType | None = sys._getframe()
        while frame is not None:
            if frame.f_code.co_name == caller.co_name and frame.f_code.co_filename == caller.co_filename:
                depth += id(frame.f_locals.get("self")) in self._ids
            frame = frame.f_back
        return depth
