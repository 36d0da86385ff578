"""Give a step with 1/k of the script's micro-batches the effect of 1/k of a whole step.

    SGD                   the rate is divided by k
    adaptive optimizers   the same, times the root of the ratio between a part's second moment and a whole step's

That ratio is k if the gradient is mere noise, and 1 if it has none; the daemon measures the noise. If neither rule
holds for a script, its steps stay whole.
"""

from __future__ import annotations

import functools
import math
import time
from collections import deque
from collections.abc import Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from adpsgd_node.core.gain.division import moment_ratio
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.checkpoint import moments_size
from adpsgd_node.trainer.compiler import not_compiled
from adpsgd_node.trainer.device.readback import Readback
from adpsgd_node.trainer.hooks.hook import around_closure
from adpsgd_node.trainer.rate.optimizer_time import OptimizerTime
from adpsgd_node.trainer.rate.scaled_rate import is_adaptive, is_known
from adpsgd_node.trainer.reporting.warning import inform

NORMS = 8
NORM_EVERY = 16
"""The gradient's norm is read in the first `NORMS` divided steps, and then in one of so many, as that reads all
gradients. Clipping is judged from the last `NORMS` values."""
SAME_NORM = 1e-4
"""Relative difference up to which two norms in float32 count as equal."""
LEAST_CLIPPED = 3
"""So many norms that equal the largest one are no coincidence."""


class DividedRate:
    """The factors on the learning rates of one script that offers to divide its steps."""

    def __init__(self, optimizers: Sequence[Optimizer], steps: Steps, header: Header, view: Header) -> None:
        """header: where the daemon reads what this script allows. view: where this rank reads the noise."""
        self._optimizers, self._steps, self._header, self._view = optimizers, steps, header, view
        self.applies = False
        """Whether the steps need `factor`: a step was divided, or an optimizer's moments were loaded."""
        self._norms = deque[float](maxlen=NORMS)
        self._clipped = 0.0
        """The part of the latest divided steps whose gradient the script has clipped."""
        self._divided_steps = 0
        self._wants_norm = False
        """Whether the step under way is one whose gradient's norm is read."""
        self._norm: tuple[Readback, float] | None = None
        """The norm of the last step, on its way from the device, and the precision of its gradients."""
        self.waited_s = 0.0
        """Processor time that has passed while waiting for such norms, as CUDA spins meanwhile."""
        # Made once, as a compiled step is compiled again if it calls other function objects.
        self._around_closure = not_compiled(self._before_closure), not_compiled(self._after_closure)
        self._has_declined = False
        self._is_adaptive = functools.cache(is_adaptive)
        """It is first asked once the optimizers have a state, after which the answer stays."""
        header.keeps_whole = not all(map(is_known, optimizers))

    def factor(self, optimizer: Optimizer) -> float:
        """Return the factor on an optimizer's rate. Call this once in each of its steps."""
        divisor = self._steps.divisor
        if not self.applies or not self._is_adaptive(optimizer):
            return 1 / divisor
        moments = moments_size.followed(optimizer, self._steps.made)
        return moments.step(moment_ratio(divisor, self._view.noise), self._clipped) / divisor

    def decay(self, optimizer: Optimizer) -> float:
        """Return the factor on decoupled weight decay, which needs no root of second moments.

        The measured noise is left out, as each new value would have a compiled step compiled again.
        """
        return 1 / math.sqrt(self._steps.divisor) if self._is_adaptive(optimizer) else 1.0

    def before_step(self) -> None:
        """Check that the rules hold for the step that begins. Not for a no-op step."""
        if self._header.keeps_whole:
            self._decline("it is not known which learning rate the script's optimizer needs for a smaller batch")
        elif self._header.ruled_out:
            self._decline("the steps of the script's optimizer cannot be scaled freely")
        elif self._steps.set_by_script is not None:
            self._decline("the script sets node.batch_size for each step")
        if self._norm is not None:
            self._judge_clipping(*self._norm)
        self._norm, self._wants_norm = None, False
        if self._steps.divisor > 1:
            self._divided_steps += 1
            self._wants_norm = self._divided_steps <= NORMS or not self._divided_steps % NORM_EVERY
        if self._wants_norm:
            self._take_norm()
        self.applies = self.applies or self._divided_steps > 0 or any(map(moments_size.is_known, self._optimizers))
        self._time.begin_step()

    def watch_closure(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the arguments of an optimizer's step with a closure that is watched; None to keep these arguments.

        Lightning computes the last micro-batch in the closure, and clips there.
        """
        return around_closure(args, kwargs, *self._around_closure) if self._steps.accumulation > 1 else None

    def after_step(self) -> None:
        """Tell the daemon how long the optimizers take, relative to the micro-batches of a whole step."""
        if (relative := self._time.end_step(self._steps.divisor)) is not None:
            self._header.optimizer_time = relative

    @functools.cached_property
    def _time(self) -> OptimizerTime:
        return OptimizerTime(self._parameters()[0].device)

    def _parameters(self) -> list[torch.Tensor]:
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        return [parameter for group in groups for parameter in group["params"]]

    def _before_closure(self) -> None:
        self._time.mark(begins=False)

    def _after_closure(self) -> None:
        if self._wants_norm:
            self._take_norm()
        self._time.mark(begins=True)

    def _take_norm(self) -> None:
        """Begin to read the gradient's norm. The next step judges the last such norm, so the device never runs dry."""
        gradients = [parameter.grad for parameter in self._parameters() if parameter.grad is not None]
        # The norm of a sharded gradient would need a collective.
        if not gradients or any(type(one) is not torch.Tensor or one.is_sparse for one in gradients):
            return
        norms = [torch.linalg.vector_norm(one.detach()).float().to(gradients[0].device) for one in gradients]
        norm = torch.linalg.vector_norm(torch.stack(norms))
        self._norm = Readback([norm.reshape(1)]), torch.finfo(gradients[0].dtype).eps

    def _judge_clipping(self, readback: Readback, precision: float) -> None:
        """Find out whether the script clips its gradient: clipped gradients all have the same, largest norm."""
        # A norm that has not arrived is awaited, as all ranks must change their learning rate in the same step.
        began_s = time.thread_time()
        norm = float(readback.values()[0][0])
        self.waited_s += time.thread_time() - began_s
        if not 0 < norm < math.inf:
            return
        self._norms.append(norm)
        least = (1 - max(SAME_NORM, precision)) * max(self._norms)
        clipped = sum(one >= least for one in self._norms)
        self._clipped = clipped / len(self._norms) if clipped >= LEAST_CLIPPED else 0.0
        if self._clipped and not all(map(is_adaptive, self._optimizers)):
            self._decline("the script's clipping would shorten the steps of SGD, as a part has a larger gradient")

    def _decline(self, reason: str) -> None:
        """Have the daemon choose whole steps from here on, and say why."""
        if not self._has_declined and self._header.divides:  # only rank 0 has the daemon's header
            inform(f"this node does not divide the script's steps, because {reason}")
        self._has_declined = self._header.keeps_whole = True
