"""Sample the script's gradient once after each exchange, so that the nodes can compare theirs for the gain."""

from __future__ import annotations

import bisect
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from adpsgd_node.core.gain.signal import MAX_COORDINATES
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.device.readback import Readback
from adpsgd_node.trainer.rate.scaled_rate import is_adaptive

MAX_TENSORS = 32
"""Most parameters whose gradients are read. Each costs a few calls of torch."""
GOLDEN_RATIO = 0.6180339887498949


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
        self._is_readable = True
        header.is_adaptive = header.lacks_momentum = header.unlike_adam = 0

    def before_step(self) -> None:
        """Decide whether this step takes a sample. Call this and `after_step` while the daemon's request is open."""
        self.is_due = self._is_readable and not self._under_way

    def take(self, optimizer: Optimizer) -> None:
        """Begin to read the gradients of an optimizer that steps."""
        began_s, values, offsets = time.thread_time(), [], []
        for parameter, elements, offset in self._sampled_by(optimizer):
            if (gradient := parameter.grad) is None:
                continue
            # A sharded gradient would need a collective. Without a sample, the nodes compare their steps.
            if type(gradient) is not Tensor or gradient.layout != torch.strided or gradient.numel() < elements.stop:
                self._is_readable = False
                return
            values.append(gradient.detach().reshape(-1)[: elements.stop : elements.step])
            offsets.append(offset)
        if values:
            self._under_way.append((Readback(values), offsets))
        self._header.hooks_s += time.thread_time() - began_s

    def after_step(self) -> None:
        """Answer the daemon's request once the sample has arrived."""
        header, is_open, self.is_due = self._header, self.is_due or self._under_way, False
        if is_open and all(readback.has_arrived for readback, _ in self._under_way):
            header.gradient[: self._length] = 0
            for readback, offsets in self._under_way:
                for offset, values in zip(offsets, readback.values(), strict=True):
                    header.gradient[offset : offset + len(values)] = values
            header.gradient_length = self._length * self._is_readable
            header.gradient_sampled = header.sample_gradient
            self._under_way.clear()

    def _sampled_by(self, optimizer: Optimizer) -> list[tuple[Tensor, range, int]]:
        groups = optimizer.param_groups
        count, sampled = self._sampled.get(id(optimizer), (0, []))
        if count != len(groups):
            own = {id(parameter) for group in groups for parameter in group["params"]}
            parameters, sampled, self._length = self._parameters(), [], 0
            for index, elements in sampled_elements([parameter.numel() for parameter in parameters]).items():
                if id(parameters[index]) in own:
                    sampled.append((parameters[index], elements, self._length))
                self._length += len(elements)
            self._sampled[id(optimizer)] = len(groups), sampled
            self._header.is_adaptive |= is_adaptive(optimizer)
            self._header.lacks_momentum |= all(str(group.get("momentum")) in ("0", "0.0") for group in groups)
            self._header.unlike_adam |= not is_like_adam(optimizer)
        return sampled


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
