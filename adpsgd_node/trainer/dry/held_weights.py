"""Undo what a script does to its weights by hand in steps that the model has had already.

A script may decay its weights, add noise, or pull them toward slow weights, outside its optimizer. Between real steps,
that is right in dry iterations, too: each node makes the change once for each step of the run, and so does their mean.
But a script that catches up has a model which has been through these steps, and so has the script of a finished node.

The weights are put back as each such step begins. So the script sees its change once, as on one machine, and whatever
it does after its last step stays. Weights that it only swaps for a validation are back in place by then.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from adpsgd_node.trainer.tensors.sharded import local_part

WATCHED_TENSORS = 64
WATCHED_ELEMENTS = 32
"""A step compares so many elements of so many tensors. A change of others is undone within `RESTORE_EVERY` steps."""
RESTORE_EVERY = 1024


class HeldWeights:
    """A copy of a model's parameters in host memory, for a stretch of steps that must not change them."""

    def __init__(self, parameters: Sequence[Tensor], optimizers: Sequence[Optimizer]) -> None:
        self.are_held = False
        self._parameters = parameters
        self._optimizers = optimizers
        self._values: list[Tensor] = []
        self._modes: list[object] = []
        self._watched: list[Tensor] = []
        self._addresses: list[int] = []
        self._samples: list[tuple[list[Tensor], Tensor]] = []
        """For each device: views of the watched elements, and their values."""
        self._steps = 0

    def hold(self) -> None:
        """Keep the present weights, or put back those that are kept. Call it as a step begins."""
        self._steps += 1
        if self.are_held and self._steps % RESTORE_EVERY and not self._seem_changed():
            return
        # A schedule-free optimizer shows other weights in each of its modes.
        if self.are_held and self._present_modes() == self._modes:
            self._restore()
        else:
            self._values = [local_part(parameter).to("cpu", copy=True) for parameter in self._parameters]
            self._modes = self._present_modes()
        self._watch()
        self.are_held = True

    def release(self) -> None:
        """Put the weights back for the last time, as a real step begins."""
        if self._present_modes() == self._modes:
            self._restore()
        self.forget()

    def forget(self) -> None:
        """Drop the copy, as the node itself changes the weights."""
        self._values, self._watched, self._samples, self.are_held = [], [], [], False

    def _present_modes(self) -> list[object]:
        return [group.get("train_mode") for optimizer in self._optimizers for group in optimizer.param_groups]

    def _restore(self) -> None:
        for parameter, values in zip(self._parameters, self._values, strict=True):
            weight = local_part(parameter).data  # `data` hides the write from a backward pass that is yet to come
            if weight.shape == values.shape:
                weight.copy_(values)

    def _watch(self) -> None:
        # A script may change only some of its tensors, such as the matrices, so these are spread over the model.
        stride = len(self._parameters) // WATCHED_TENSORS | 1
        self._watched = [parameter for parameter in self._parameters[::stride] if local_part(parameter).numel()]
        self._addresses = list(map(Tensor.data_ptr, self._watched))
        by_device: dict[torch.device, list[Tensor]] = {}
        for parameter in self._watched:
            by_device.setdefault(parameter.device, []).append(_some_elements(local_part(parameter)))
        self._samples = [(views, torch.cat(views)) for views in by_device.values()]

    def _seem_changed(self) -> bool:
        if list(map(Tensor.data_ptr, self._watched)) != self._addresses:  # as by `weight.data = ...`
            return True
        return not all(torch.equal(torch.cat(views), values) for views, values in self._samples)


def _some_elements(tensor: Tensor) -> Tensor:
    """Return a view of evenly spread elements of a dense tensor, in any memory format."""
    stride = tensor.numel() // WATCHED_ELEMENTS | 1
    return tensor.as_strided((tensor.numel() // stride,), (stride,))
