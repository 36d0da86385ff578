"""Make the steps of allreduce: every node applies the average gradient of all nodes, as DistributedDataParallel does.

    g <- (1/n) sum_i g_i          over all n nodes, at the end of each backward pass

Gradients are packed into *buckets*, to send a few large messages instead of many small ones. A bucket is sent as soon
as it is complete, while backward continues with earlier layers. When `backward()` returns, `.grad` holds the averages,
so whatever a script then does to them, such as clipping, has the same result on all nodes. If a step has several
backward passes, each is averaged: the average of sums is the sum of averages.

The last bucket has extra elements, which carry:

- whether a node was told to stop, so that all nodes stop after the same step;
- the step number, to check that all nodes are at the same step;
- which parameters had a gradient on any node;
- the model's buffers, such as BatchNorm's statistics, which all nodes average;
- the samples of the step, so that all nodes find the run's target reached after the same step.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import nn

from adpsgd_node.core.tensor import Segment
from adpsgd_node.errors import AdpsgdError, ModelError, TrainerError
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.algorithms.baselines.world import TrainerGroup
from adpsgd_node.trainer.algorithms.step_strategy import StepStrategy
from adpsgd_node.trainer.progress import told_to_leave
from adpsgd_node.trainer.tensors.inventory import ExchangedTensor

STEP_CYCLE = 4096
"""Step numbers are compared modulo this, so that their sum over the largest number of nodes is exact in fp32."""
_STOP, _STEP, _USED = 0, 1, 2
"""Offsets in the extra elements of the last bucket: of the stop request, the step number, and the gradient flags.

There is one flag for each parameter, and the values of the buffers follow the flags. If all nodes send sample counts,
these come last: the samples of the step, then for each rank the samples that the run still lacks by that rank's count.
"""

FIRST_BUCKET_BYTES = 1 << 20
"""Size of the first bucket, which is small so that sending starts early."""
BUCKET_BYTES = 25 << 20
"""Size of each further bucket. A larger parameter gets a bucket of its own."""


class AllReduceStrategy(StepStrategy):
    """Averages the gradients of one model with those of all other nodes."""

    waits = True

    def __init__(
        self,
        exchanged: Sequence[ExchangedTensor],
        model: nn.Module,
        world: TrainerGroup,
        header: Header,
        samples: Callable[[], int] | None = None,
    ) -> None:
        """Plan the buckets, and register a gradient hook on each exchanged parameter.

        world: the group of all trainers, which must be connected.
        samples: returns the samples of the current step. None if every step has the batch size given to `join`.
        """
        parameters = [entry.tensor for entry in exchanged if entry.spec.segment is Segment.PARAMETERS]
        self._buffers = [entry for entry in exchanged if entry.spec.segment is Segment.BUFFERS]
        buffered = sum(entry.tensor.numel() for entry in self._buffers)
        known = set(parameters)
        self._frozen = [(name, one) for name, one in model.named_parameters() if one not in known]
        self._local = {name for name, one in self._frozen if one.requires_grad}
        """Names of the parameters that may be trained but are not exchanged, as `join(..., local=[...])` names them."""
        self._world = world
        self._header = header
        self._pid = os.getpid()
        extra = _USED + len(parameters) + buffered + 1 + world.size
        self._buckets = plan(parameters, world.device, extra)
        self._order = [parameter for bucket in self._buckets for parameter in bucket.parameters]
        self._slots = {
            parameter: (bucket, ordinal)
            for bucket in self._buckets
            for ordinal, parameter in enumerate(bucket.parameters)
        }
        self._sums: list[Any] = []
        """Sums started in this backward pass, one for each bucket sent so far."""
        self._used: set[torch.Tensor] = set()
        """Parameters that got a gradient in this backward pass."""
        self._in_backward = False
        self._averaged = False
        """Whether the gradients for the next step are averages already."""
        self._stopping = False
        """Whether all nodes have agreed to stop after the last step."""
        self._step = 0
        self._samples_of_step = samples or (lambda: world.batch_size)
        self._next_samples = 0
        """Samples of the next step, over all nodes."""
        self._samples = world.begun_at[1]
        """Samples of the run so far; the same on all nodes."""
        self._waited_s = 0.0
        """The value of `world.waited_s` from which `take_waited_s` counts."""
        self._failure: AdpsgdError | None = None
        self._one_gradient = threading.Lock()
        """Held by `_on_gradient`: autograd has a thread for each device, and the model may lie on several."""
        self._hooks: list[Any] = []
        for parameter in parameters:
            trained = parameter.requires_grad
            parameter.requires_grad_(True)  # torch refuses a new hook on a frozen parameter, but keeps an old one
            self._hooks.append(parameter.register_post_accumulate_grad_hook(self._on_gradient))  # type: ignore[no-untyped-call]
            parameter.requires_grad_(trained)

    def before_step(self) -> None:
        """Finish averaging the gradients, including any that did not come from `backward()`."""
        for name, frozen in self._frozen:
            if frozen.grad is not None and name in self._local:
                # Clipping by the norm of all gradients, for example, would give each node another update.
                raise ModelError(
                    f"parameter {name} is trained, and matches join(..., local=[...]), but with --algorithm allreduce "
                    "all nodes must make the same update: remove it from local, or use --algorithm ad-psgd"
                )
            if frozen.grad is not None:
                raise ModelError(
                    f"parameter {name} has a gradient, but had requires_grad=False at join(), so allreduce cannot "
                    "average it: set requires_grad=True before join()"
                )
        with self._keep_failure():
            if not (self._in_backward or self._averaged):  # the script has set the gradients itself
                for parameter in self._order:
                    if parameter.grad is not None:
                        self._put_in_bucket(parameter)
            if self._in_backward or not self._averaged:
                self._end_pass()
        self._averaged = False
        self._waited_s = self._world.waited_s  # `take_waited_s` leaves out the waits in `before_step`

    def after_step(self) -> None:
        self._step += 1
        self._samples += self._next_samples

    def stop(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def close(self) -> None:
        self._world.close()

    def agrees_to_stop(self, told: bool) -> bool:  # noqa: ARG002 - sent to the other nodes, so that all stop together
        """Return whether the nodes have agreed in their last sum to stop, so that all stop after the same step."""
        return self._stopping

    def totals(self) -> tuple[int, int]:
        """Return the run's steps and samples. All nodes count alike, so learning rates that follow these are equal."""
        return self._world.begun_at[0] + self._step * self._world.size, self._samples

    def take_waited_s(self) -> float:
        """Return the seconds spent waiting for other nodes since the last call."""
        before, self._waited_s = self._waited_s, self._world.waited_s
        return self._waited_s - before

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """Put a gradient that backward has just completed into its bucket, and send full buckets."""
        if os.getpid() != self._pid:
            return
        with self._one_gradient, self._keep_failure():
            if not self._in_backward:
                self._in_backward = True
                # The engine calls it at the end of this backward pass; DistributedDataParallel does the same.
                torch.autograd.Variable._execution_engine.queue_callback(self._on_end)
            if parameter in self._used:
                raise TrainerError(
                    "a backward pass of this script was interrupted, and with --algorithm allreduce, a node cannot "
                    "repeat a backward pass alone: start all nodes again. Training then continues from the newest "
                    "checkpoint"
                )
            self._put_in_bucket(parameter)
            self._send()

    def _on_end(self) -> None:
        """Finish the averages at the end of a backward pass; autograd calls this."""
        with self._keep_failure():
            self._end_pass()

    def _put_in_bucket(self, parameter: torch.Tensor) -> None:
        """Copy a parameter's gradient, divided by the number of nodes, to its bucket."""
        gradient = parameter.grad
        if gradient is None:
            raise ModelError(
                "allreduce cannot average the gradient of a parameter, because a hook of this script has already "
                "deleted it: do not set .grad to None before optimizer.step()"
            )
        if gradient.layout is not torch.strided:
            raise ModelError("allreduce cannot average sparse gradients: create the embedding with sparse=False")
        bucket, ordinal = self._slots[parameter]
        with torch.no_grad():
            bucket.put(ordinal, 1.0 / self._world.size)
        bucket.filled += 1
        self._used.add(parameter)

    def _send(self, everything: bool = False) -> None:
        """Start summing the next full buckets; with `everything`, all that are left, full or not.

        All nodes send the same buckets in the same order.
        """
        while len(self._sums) < len(self._buckets):
            bucket = self._buckets[len(self._sums)]
            if not (bucket.full or everything):
                return
            self._complete(bucket)
            if bucket is self._buckets[-1]:
                self._fill_extra(bucket.extra)
            self._sums.append(self._world.start_sum(bucket.flat))

    def _complete(self, bucket: Bucket) -> None:
        """Fill in the parameters that got no gradient in this backward pass: with their earlier gradient, or zeros."""
        for ordinal, parameter in enumerate(bucket.parameters):
            if parameter not in self._used:
                bucket.put(ordinal, 1.0 / self._world.size)

    def _fill_extra(self, extra: torch.Tensor) -> None:
        """Write this node's values to the extra elements of the last bucket, in the order described at `_STOP`."""
        used = [float(parameter in self._used) for parameter in self._order]
        head = [float(self._wants_to_stop()), float(self._step % STEP_CYCLE), *used]
        extra[: len(head)] = torch.tensor(head, dtype=extra.dtype, device=extra.device)
        start = len(head)
        for entry in self._buffers:
            values, stop = entry.current().detach(), start + entry.spec.elements
            # A buffer may change its shape, as quantization observers do. It has no room here then, and stays as it is.
            extra[start:stop] = values.reshape(-1) / self._world.size if values.shape == entry.spec.shape else 0.0
            start = stop
        extra[start:] = 0.0
        extra[start] = self._samples_of_step()
        extra[start + 1 + self._world.rank] = self._samples_lacking()

    def _end_pass(self) -> None:
        """End a backward pass: send the remaining buckets, wait for all sums, and write the averages to the model."""
        with torch.no_grad():
            self._send(everything=True)
            for work in self._sums:
                self._world.finish(work)
            self._apply_extra(self._buckets[-1].extra)
        self._sums.clear()
        self._used.clear()
        for bucket in self._buckets:
            bucket.filled = 0
        self._in_backward, self._averaged = False, True

    @contextlib.contextmanager
    def _keep_failure(self) -> Iterator[None]:
        """Raise an earlier error again, and remember a new one: after any error, gradients cannot be averaged."""
        if self._failure is not None:
            raise self._failure
        try:
            yield
        except AdpsgdError as error:
            self._failure = error
            raise

    def _wants_to_stop(self) -> bool:
        """Return whether this node asks all nodes to stop after the coming step. `_apply_extra` checks the target."""
        leaves = told_to_leave(self._header, self._samples)  # a node that leaves does not end the run
        return bool(self._header.stopping) and not leaves

    def _samples_lacking(self) -> float:
        """Return how many samples the run lacks to its target; infinity without a target.

        Nodes may get different results, as a new target reaches them at different steps.
        """
        target = self._header.target_samples
        return max(0, target - self._samples) if target else math.inf

    def _apply_extra(self, extra: torch.Tensor) -> None:
        """Check that all nodes are at the same step, then use the sums: set gradients and buffers, and decide to stop.

        A parameter that had no gradient on any node keeps its `.grad` as it is.
        """
        head: Sequence[float] = extra[: _USED + len(self._order)].tolist()
        if head[_STEP] != self._world.size * (self._step % STEP_CYCLE):  # the sum, if all nodes are at this step
            raise TrainerError(
                f"the scripts of the nodes are no longer at the same step (this one is at step {self._step + 1}): with "
                "--algorithm allreduce, all must call backward() and step() equally often. Correct the script, and "
                "start all nodes again"
            )
        self._stopping = self._stopping or head[_STOP] > 0
        for parameter, nodes_with_gradient in zip(self._order, head[_USED:], strict=True):
            if nodes_with_gradient:
                bucket, ordinal = self._slots[parameter]
                bucket.give(ordinal)
        start = len(head)
        for entry in self._buffers:
            if not (entry.own and self._world.keeps_own) and entry.current().shape == entry.spec.shape:
                _write(entry, extra[start : start + entry.spec.elements])
            start += entry.spec.elements
        samples, *lacking = extra[start:].tolist()  # of the step, and lacking in the run by each rank's count
        self._next_samples = round(samples)
        self._stopping = self._stopping or samples >= min(lacking)


def _write(entry: ExchangedTensor, values: torch.Tensor) -> None:
    """Set a buffer without raising its autograd version, as another backward pass may still need the buffer."""
    current = entry.current().data
    current.copy_(values.view(current.shape))


class Bucket:
    """The gradients of some parameters in one flat tensor, followed by room for extra elements."""

    def __init__(
        self, parameters: Sequence[torch.Tensor], dtype: torch.dtype, device: torch.device, extra: int = 0
    ) -> None:
        """Allocate the flat tensor with the `dtype` and `device` in which it is summed.

        extra: number of elements after the gradients.
        """
        self.parameters = tuple(parameters)
        self.filled = 0
        """Number of gradients put in during this backward pass."""
        elements = sum(parameter.numel() for parameter in self.parameters)
        self.flat = torch.zeros(elements + extra, dtype=dtype, device=device)
        self.extra = self.flat[elements:]
        self._places: list[torch.Tensor] = []
        start = 0
        for parameter in self.parameters:
            self._places.append(self.flat[start : start + parameter.numel()].view(parameter.shape))
            start += parameter.numel()

    @property
    def full(self) -> bool:
        return self.filled == len(self.parameters)

    def put(self, ordinal: int, share: float) -> None:
        """Write the gradient of one parameter, times `share`, to the bucket; zeros if it has none."""
        gradient, place = self.parameters[ordinal].grad, self._places[ordinal]
        if gradient is None:
            place.zero_()
        elif gradient.dtype is place.dtype and gradient.device == place.device:
            torch.mul(gradient, share, out=place)
        else:
            place.copy_(gradient)
            place.mul_(share)

    def give(self, ordinal: int) -> None:
        """Copy the bucket's values to the gradient of one parameter."""
        parameter = self.parameters[ordinal]
        if parameter.grad is None:
            parameter.grad = torch.empty_like(parameter)
        parameter.grad.copy_(self._places[ordinal])


def plan(parameters: Sequence[torch.Tensor], device: torch.device, extra: int) -> list[Bucket]:
    """Return buckets for the parameters, in sending order; the last one has room for `extra` fp32 elements.

    The buckets are those of DistributedDataParallel (Li et al. 2020, arXiv 2006.15704, section 3.2.3): the parameters
    are in reverse order, as backward reaches them, and the first bucket is small so that sending starts early.

    On a CPU, half-precision gradients are summed in fp32: gloo does not support smaller dtypes everywhere.
    """
    groups: list[tuple[torch.dtype, list[torch.Tensor]]] = []
    room = 0
    for parameter in reversed(parameters):
        exact = device.type != "cpu" or parameter.dtype is torch.float64
        dtype = parameter.dtype if exact else torch.float32
        size = parameter.numel() * dtype.itemsize
        if not groups or groups[-1][0] is not dtype or room < size:
            room = BUCKET_BYTES if groups else FIRST_BUCKET_BYTES
            groups.append((dtype, []))
        groups[-1][1].append(parameter)
        room -= size
    # The extra elements are fp32, so they get a bucket of their own if the last gradients have another dtype.
    last = groups.pop() if groups and groups[-1][0] is torch.float32 else (torch.float32, [])
    return [*(Bucket(members, dtype, device) for dtype, members in groups), Bucket(last[1], last[0], device, extra)]
