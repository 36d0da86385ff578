"""Find out whether the scalars of a script's backward passes are sums, which must not be shown as its loss.

torchtune calls `backward()` on a sum over tokens, and then divides the gradient by the step's tokens. However a script
spells that division, its gradient shrinks between the last backward pass and the optimizer's step. So the first step
compares the gradient's size at these two moments, without what torch's clipping and `GradScaler.unscale_` have done.
"""

from __future__ import annotations

import itertools
import math
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.compiler import not_compiled

MAX_GRADIENTS = 16
"""Most gradients whose size is read. One would not do, as LoRA begins with gradients of zero."""
MAX_STEPS = 4
"""Most steps that are compared, each of which waits for the device. An overflow leaves a step without a result."""
DIVIDED = 0.51
"""A gradient that has shrunk to this part of its size was divided by a count, which is 2 or more."""
_SUM = 2
"""`reduction="sum"`, as autograd stores it."""


class SummedLoss:
    """Watches the first steps of one script."""

    def __init__(self) -> None:
        self.is_sum = False
        self.steps_left = 0
        """The steps that are yet to be compared. `backward` and `step` need to be called only while there are any."""
        self._optimizer: Optimizer | None = None
        self._hook: Any = None
        self._expected: Tensor | None = None
        """The size that the gradient has unless the script has rescaled it; None outside a step that is compared."""
        self._has_compared = False

    def install(self) -> None:
        """Patch the functions of torch that shrink a gradient, before the script binds them to names of its own."""
        for name in ("clip_grad_norm_", "clip_grad_value_", "clip_grads_with_norm_"):
            if hasattr(torch.nn.utils, name):
                self._allow(torch.nn.utils, name)
                Patch.CLIPPING.put(torch.nn.utils.clip_grad, name, getattr(torch.nn.utils, name))
        self._allow(torch.amp.GradScaler, "unscale_")

    def watch(self, optimizer: Optimizer) -> None:
        """Begin to compare the steps of this optimizer."""
        self._optimizer, self.steps_left = optimizer, MAX_STEPS
        self._hook = optimizer.register_step_pre_hook(not_compiled(self._compare))

    def backward(self, loss: Any) -> None:
        """Note a backward pass that has ended."""
        # With Adam, a script may never divide its summed cross-entropy, except to print it.
        root = getattr(loss, "grad_fn", None)
        if root is not None and root.name().startswith("NllLoss"):
            self.is_sum |= getattr(root, "_saved_reduction", None) == _SUM
        self._expected = self._size()

    def step(self) -> None:
        """Note the end of a step."""
        self._expected, self.steps_left = None, 0 if self._has_compared else self.steps_left - 1
        if not self.steps_left:
            self._hook.remove()

    def _allow(self, owner: object, name: str) -> None:
        shrink = getattr(owner, name)

        @Patch.CLIPPING.over(owner, name)
        def shrinking(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling():
                self._expected = None  # the compiled code repeats this, so that its step is not compared
            if self._expected is None:
                return shrink(*args, **kwargs)
            expected = self._expected / self._size()
            result = shrink(*args, **kwargs)
            self._expected = expected * self._size()
            return result

    def _compare(self, *_: Any) -> None:
        if self._expected is not None and 0 < (ratio := float(self._size() / self._expected)) < math.inf:
            self.is_sum |= ratio <= DIVIDED
            self._has_compared = True

    def _size(self) -> Tensor:
        """Return the sum of the norms of some gradients, without a wait or a collective; 0 if there are none."""
        groups = self._optimizer.param_groups if self._optimizer else ()
        gradients = (parameter.grad for group in groups for parameter in group["params"])
        local = (getattr(gradient, "_local_tensor", gradient) for gradient in gradients)
        dense = (gradient for gradient in local if type(gradient) is Tensor and gradient.layout is torch.strided)
        norms = [torch.linalg.vector_norm(gradient.detach()) for gradient in itertools.islice(dense, MAX_GRADIENTS)]
        return sum((norm.to(norms[0].device).float() for norm in norms), torch.zeros((), device="cpu"))
