"""Add the deltas of exchanges to the copies from which an optimizer computes the weights.

Examples are Lookahead's slow weights and the `z` of a schedule-free optimizer. If only the model got a delta, such a
copy would pull the model back, and the copies of different nodes would drift apart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch

from adpsgd_node.trainer.device.spans import views


class SlowWeight(NamedTuple):
    """A copy that an optimizer keeps of one weight."""

    copy: torch.Tensor
    weight: torch.Tensor
    group: dict[str, Any] | None = None
    """The parameter group, if the copy is the `z` of a schedule-free optimizer that does not store its `x`."""


class SlowWeights:
    """Passes the deltas of one model on to its optimizers' copies."""

    def __init__(self, find: Callable[[], Iterable[SlowWeight]]) -> None:
        """`find` returns the present copies. It is called at most once between two steps, and only for a delta."""
        self._find = find
        self._by_weight: dict[int, list[SlowWeight]] | None = None
        self._weight_sums: dict[tuple[int, int], float] = {}
        """A schedule-free group's `weight_sum` at the last delta, by the weight's `id` and the first element."""

    def after_step(self) -> None:
        """Forget the copies, as an optimizer may create or replace its tensors in any step."""
        self._by_weight = None

    def add(self, weight: torch.Tensor, first: int, delta: torch.Tensor) -> None:
        """Add a flat fp32 delta to the copies of `weight`, from element `first` of this rank's part on.

        For a 16-bit weight, call this before the weight itself gets the delta.
        """
        if self._by_weight is None:
            self._by_weight = {}
            for slow in self._find():
                self._by_weight.setdefault(id(slow.weight), []).append(slow)
        if not (copies := self._by_weight.get(id(weight))):
            return
        last = first + len(delta)
        if weight.itemsize < delta.itemsize:
            # The daemon sends again what the weight loses to rounding, so a copy must not get that part yet.
            values = torch.cat([view.reshape(-1) for view in views(weight, first, last)])
            delta = (delta + values).to(weight.dtype).float().sub_(values)
        for slow in copies:
            multiple = 1.0 if slow.group is None else self._multiple_for_z(slow.group, (id(weight), first))
            parts = views(slow.copy, first, last)
            for view, part in zip(parts, torch.split(delta, [view.numel() for view in parts]), strict=True):
                view.add_(part.view(view.shape), alpha=multiple)

    def _multiple_for_z(self, group: dict[str, Any], place: tuple[int, int]) -> float:
        """Return the multiple of a delta that averages the nodes' `z`, given that the delta averages their models.

        In training, the model is y = (1 - beta) * z + beta * x, where x is the average of all z so far. If the steps
        since the last delta make up the part c of that average, then a difference in z has become a difference of
        (1 - beta) + beta * c times its size in y. After `eval()`, the model is x, and both move alike.
        """
        total, earlier = float(group["weight_sum"]), self._weight_sums.get(place, 0.0)
        self._weight_sums[place] = total
        if not group["train_mode"] or not 0 < earlier <= total:
            return 1.0
        beta = float(group["betas"][0] if "betas" in group else group.get("momentum", 0.0))
        # Deltas arrive some steps late, so c is doubled. With too large a multiple, the nodes' z would oscillate in the
        # first steps of a run, where c is large.
        recent = min(1.0, 2 * (1 - earlier / total))
        return 1 / (1 - beta + beta * recent)
