"""Compare the tensors of a dry iteration with the remembered ones, usually without waiting for their device.

A comparison on a GPU has its result only after all the kernels before it. So a dry iteration that waits for one lets
the device run empty. But a script nearly always does the same in each iteration. Once a comparison has had the same
result many times in a row, it gets that result at once, and the device's own answer is read some iterations later.
If that answer shows a difference where none was expected, the comparison waits in all further iterations.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from adpsgd_node.trainer.device.copy_engine import has_streams
from adpsgd_node.trainer.device.readback import Readback

STEADY_AFTER = 16
"""So many equal results in a row let a comparison go on without waiting."""
MAX_UNREAD = 64
"""Most answers of one comparison that the device may owe. The host then waits for the oldest."""

Pair = tuple[Tensor, Tensor]
"""Two dense tensors with the same shape, dtype and device."""


@dataclass(eq=False, slots=True)
class _History:
    result: bool = False
    repeats: int = 0
    """How many times in a row the comparison has had that result."""
    has_misled: bool = False
    unread: deque[tuple[bool, Readback]] = field(default_factory=deque)
    """The results that were given at once, each with the device's answer to whether the tensors differ."""

    def note(self, result: bool) -> None:
        self.repeats = self.repeats + 1 if result == self.result else 1
        self.result = result

    def read_answers(self) -> None:
        while self.unread and (len(self.unread) >= MAX_UNREAD or self.unread[0][1].has_arrived):
            given, answer = self.unread.popleft()
            are_equal = not any(values.any() for values in answer.values())
            self.has_misled |= given and not are_equal
            self.note(are_equal)


class Comparisons:
    """The comparisons that the dry iterations of one script make again and again."""

    def __init__(self, device: torch.device) -> None:
        """device: one of the model's."""
        self._queued_type = device.type if has_streams(device) else ""
        self._histories = defaultdict[Hashable, _History](_History)

    def expect_differences(self) -> None:
        """Make each comparison wait for the device again, until its results are steady."""
        self._histories.clear()

    def are_equal(self, key: Hashable, pairs: Sequence[Pair]) -> bool:
        """Return whether both tensors of each pair have the same values. key: identifies the comparison."""
        on_device = []
        for one, other in pairs:
            if one.device.type == self._queued_type:
                on_device.append((one, other))
            elif not torch.equal(one, other):
                return False
        if not on_device:
            return True
        history = self._histories[key]
        history.read_answers()
        if history.repeats < STEADY_AFTER or (history.result and history.has_misled):
            history.note(all(torch.equal(one, other) for one, other in on_device))
        else:
            differences = [(one != other).any().reshape(1) for one, other in on_device]
            history.unread.append((history.result, Readback(differences)))
        return history.result
