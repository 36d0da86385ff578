"""Find out whether a script without a loader draws its batches at random, or reads them in a fixed order.

Dry iterations all have the same random numbers. So if the script draws its batches, two dry iterations in a row give
the model the same inputs. If they do not, the script reads on in an order of its own.
"""

from __future__ import annotations

import torch
from torch import Tensor

from adpsgd_node.trainer.data.data_sums import sampled_inputs
from adpsgd_node.trainer.dry.computing import Call
from adpsgd_node.trainer.reporting.warning import log_decision

EQUAL_ITERATIONS = 8
"""After so many iterations with the inputs of the one before, the batches count as random for good."""
OTHER_ITERATIONS = 3
"""After so many dry iterations with other inputs, the order counts as fixed for good. A single one proves nothing: an
evaluation may have drawn random numbers before its batch."""
MAX_TENSORS = 256
"""Most inputs of an iteration that are compared."""


class BatchOrder:
    """Compares the model's inputs in the first iterations that a script makes beside other nodes."""

    def __init__(self, *, is_given: bool) -> None:
        """is_given: whether the user has said that the order is fixed."""
        self.is_fixed = True
        """What the latest comparison has shown. Sharing out the iterations is right for random batches, too."""
        self.is_known = is_given
        self._inputs: list[Tensor] = []
        self._last_inputs: list[Tensor] = []
        self._last_was_dry = False
        self._equal = self._other = 0

    def note_call(self, call: Call) -> None:
        """Note an outermost call with gradients."""
        if len(self._inputs) < MAX_TENSORS:
            self._inputs += [values.clone() for values in sampled_inputs((call.args, call.kwargs))]

    def iteration_ended(self, *, repeats_draws: bool) -> None:
        """repeats_draws: whether the iteration was dry, and the node has known all the script's generators in it."""
        inputs, last_inputs = self._inputs, self._last_inputs
        follows_dry = repeats_draws and self._last_was_dry
        self._inputs, self._last_inputs, self._last_was_dry = [], inputs, repeats_draws
        if self.is_known or not inputs or len(inputs) != len(last_inputs):
            return
        if all(map(_are_equal, inputs, last_inputs)):
            self.is_fixed, self._equal = False, self._equal + 1
        elif follows_dry:
            self.is_fixed, self._equal, self._other = True, 0, self._other + 1
        if self._equal == EQUAL_ITERATIONS or self._other == OTHER_ITERATIONS:
            self.is_known, self._last_inputs = True, []
            order = "reads its batches in a fixed order" if self.is_fixed else "draws its batches at random"
            log_decision(f"the script {order}", {"equal_inputs": self._equal, "other_inputs": self._other})


def _are_equal(one: Tensor, other: Tensor) -> bool:
    return one.device == other.device and one.dtype == other.dtype and torch.equal(one, other)
