"""Sample the script's gradient once after each exchange, so that the nodes can compare theirs for the gain.

Each value of the model has about the same chance. So if large tensors get hardly any gradient, as embedding tables and
unused experts do, the sample is mostly zeros. The largest tensors are then left out, until it is not.
"""

from __future__ import annotations

import bisect
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from adpsgd_node.core.gain.signal import LEAST_VALUES, MAX_COORDINATES
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.device.readback import Readback
from adpsgd_node.trainer.rate.scaled_rate import is_adaptive

MAX_TENSORS = 32
"""Most parameters whose gradients are read. Each costs a few calls of torch."""
GOLDEN_RATIO = 0.6180339887498949
IDLE_PART, IDLE_STEPS = 1 / 8, 3
"""Tensors are left out if less than this part of the sample has a gradient, in so many steps in a row."""
WITNESS = -1
"""Stands for the offset of values that are no part of the sample: those of the optimizer's last dense gradient. They
tell idle tensors from a loss that has no gradient at all."""


class GradientSampler:
    """Writes samples into the header. A sample from a device arrives in a later step, so no step waits for it."""

    def __init__(self, parameters: Callable[[], Sequence[Tensor]], header: Header) -> None:
        """parameters: returns the trained ones, in an order that is the same on all nodes."""
        self.is_due = False
        """Whether `take` is to be called in the present step."""
        self._parameters, self._header = parameters, header
        self._sampled: dict[int, tuple[int, list[tuple[Tensor, range, int]]]] = {}
        """For each optimizer's `id`: its number of groups, and its parameters with their elements and their offsets."""
        self._under_way: list[tuple[Readback, list[int]]] = []
        """The values of each optimizer, with their offsets in the sample."""
        self._length = 0
        self._is_readable, self._has_sparse = True, False
        self._size_limit, self._idle_steps = header.size_limit, 0
        self._largest = 0
        """The values in the largest sampled tensor."""
        header.is_adaptive = header.lacks_momentum = header.unlike_adam = 0

    def before_step(self) -> None:
        """Decide whether this step takes a sample. Call this and `after_step` while the daemon's request is open."""
        self.is_due = self._is_readable and not self._under_way
        if self.is_due and 0 < (heard := self._header.heard_size_limit) < (self._size_limit or math.inf):
            self._limit_sizes(heard)

    def take(self, optimizer: Optimizer) -> None:
        """Begin to read the gradients of an optimizer that steps."""
        began_s, values, offsets = time.thread_time(), [], []
        for parameter, elements, offset in self._sampled_by(optimizer):
            if (gradient := parameter.grad) is None:
                continue
            if gradient.layout != torch.strided:
                self._has_sparse = True
                continue
            # A sharded gradient would need a collective. Without a sample, the nodes compare their steps.
            if type(gradient) is not Tensor or gradient.numel() < elements.stop:
                self._is_readable = False
                return
            values.append(gradient.detach().reshape(-1)[: elements.stop : elements.step])
            offsets.append(offset)
        if self._idle_steps and (last := _last_dense_gradient(optimizer)) is not None:
            values.append(last.detach().reshape(-1)[:LEAST_VALUES])
            offsets.append(WITNESS)
        if values:
            self._under_way.append((Readback(values), offsets))
        self._header.hooks_s += time.thread_time() - began_s

    def after_step(self) -> None:
        """Answer the daemon's request once the sample has arrived."""
        header, is_open, self.is_due = self._header, self.is_due or self._under_way, False
        if not (is_open and all(readback.has_arrived for readback, _ in self._under_way)):
            return
        sample, has_witness = header.gradient[: self._length], False
        sample[:] = 0
        for readback, offsets in self._under_way:
            for offset, values in zip(offsets, readback.values(), strict=True):
                if offset == WITNESS:
                    has_witness |= bool(np.any(values))
                else:
                    sample[offset : offset + len(values)] = values
        self._under_way.clear()
        is_idle = self._is_readable and np.count_nonzero(sample) < IDLE_PART * len(sample)
        if is_idle and self._tries_again(has_witness=has_witness):
            return
        self._idle_steps, self._is_readable = 0, self._is_readable and not self._has_sparse
        header.gradient_length, header.size_limit = self._length * self._is_readable, self._size_limit
        header.gradient_sampled = header.sample_gradient

    def _tries_again(self, *, has_witness: bool) -> bool:
        """Note a sample that is mostly zeros, and return whether the next step is to take another one."""
        if self._idle_steps and not has_witness:
            return False
        self._idle_steps += 1
        return self._idle_steps < IDLE_STEPS or self._limit_sizes(self._largest // 2)

    def _limit_sizes(self, limit: int) -> bool:
        """Leave out the tensors with more values than this, and return True, unless too few values would remain."""
        sizes = (parameter.numel() for parameter in self._parameters())
        if sum(size for size in sizes if size <= limit) < LEAST_VALUES:
            return False
        self._size_limit, self._sampled, self._idle_steps, self._has_sparse = limit, {}, 0, False
        return True

    def _sampled_by(self, optimizer: Optimizer) -> list[tuple[Tensor, range, int]]:
        groups = optimizer.param_groups
        count, sampled = self._sampled.get(id(optimizer), (0, []))
        if count != len(groups):
            own = {id(parameter) for group in groups for parameter in group["params"]}
            parameters, sampled, self._length = self._parameters(), [], 0
            parameters = [parameter for parameter in parameters if parameter.numel() <= (self._size_limit or math.inf)]
            chosen = sampled_elements([parameter.numel() for parameter in parameters])
            self._largest = max((elements.stop for elements in chosen.values()), default=0)
            for index, elements in chosen.items():
                if id(parameters[index]) in own:
                    sampled.append((parameters[index], elements, self._length))
                self._length += len(elements)
            self._sampled[id(optimizer)] = len(groups), sampled
            self._header.is_adaptive |= is_adaptive(optimizer)
            self._header.lacks_momentum |= all(str(group.get("momentum")) in ("0", "0.0") for group in groups)
            self._header.unlike_adam |= not is_like_adam(optimizer)
        return sampled


def _last_dense_gradient(optimizer: Optimizer) -> Tensor | None:
    parameters = (parameter for group in reversed(optimizer.param_groups) for parameter in reversed(group["params"]))
    gradients = (parameter.grad for parameter in parameters)
    return next((grad for grad in gradients if type(grad) is Tensor and grad.layout == torch.strided), None)


def is_like_adam(optimizer: Optimizer) -> bool:
    """Return whether all groups of an optimizer have Adam's options. Those of Muon have `momentum`."""
    groups = optimizer.param_groups
    return is_adaptive(optimizer) and all("betas" in group and "momentum" not in group for group in groups)


def sampled_elements(sizes: Sequence[int]) -> dict[int, range]:
    """Return the elements to sample, by the index of their tensor. Each element has about the same chance."""
    ends = list(itertools.accumulate(sizes, initial=0))
    if len(sizes) <= MAX_TENSORS:
        counts = {index: size * MAX_COORDINATES // max(1, ends[-1]) for index, size in enumerate(sizes)}
    else:  # even steps could meet the same tensor of each layer
        places = ((number + 0.5) * GOLDEN_RATIO % 1 * ends[-1] for number in range(MAX_TENSORS))
        hits = Counter(bisect.bisect(ends, place) - 1 for place in sorted(places))
        counts = {index: count * MAX_COORDINATES // MAX_TENSORS for index, count in hits.items()}
    sampled = {}
    for index, count in counts.items():
        if count:
            size = sizes[index]
            # A stride that shares a factor with the width of a matrix would keep to some of its columns.
            stride = next(stride for stride in itertools.count(-(-size // count)) if math.gcd(stride, size) == 1)
            sampled[index] = range(0, size, stride)
    return sampled
