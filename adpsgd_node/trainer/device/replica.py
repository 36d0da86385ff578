"""Define the interface between the step loop and the memory that holds the model's exchanged tensors.

A *replica* is this trainer's instance of the model. It does two things with the model buffer, the memory that is shared
with the daemon. It adds the *deltas* to the model, the changes that exchanges with other nodes have produced. And it
*publishes* the model's values, so that the daemon finds them in the model buffer's vector `live`.

There are two implementations. In `shared`, the tensors are views into the model buffer. In `copying`, they are on a
device, in another dtype or in several ranks, and are copied when the daemon needs them.
`tests/conformance/test_replica.py` runs one suite over both.
"""

from __future__ import annotations

import operator
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import nn

from adpsgd_node.core.tensor import Segment
from adpsgd_node.errors import ModelError
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.trainer.tensors.inventory import ExchangedTensor, Inventory, dtype_name

_BUFFERS_OF = operator.attrgetter("_buffers")
_FORM_OF = operator.attrgetter("shape", "dtype")


class Replica(ABC):
    """The exchanged tensors of one model, connected to one model buffer.

    Order of calls: `write_initial_values`, `bind`, then `before_step` and `after_step` around every optimizer step, and
    at the end `flush`, `load_final_values` and `release`.
    """

    def __init__(self, inventory: Inventory, model_buffer: ModelBuffer) -> None:
        self._model_buffer = model_buffer
        by_name = {entry.spec.name: entry for entry in inventory.exchanged}
        self._entries = [by_name[placement.spec.name] for placement in model_buffer.layout.placements]
        """The exchanged tensors, in the order of the model buffer. An `ordinal` is an index into this list."""
        self._buffers = [at for at, entry in enumerate(self._entries) if entry.spec.segment is Segment.BUFFERS]
        """Indices of the tensors that are buffers of the model, not parameters."""
        self._own = [at for at in self._buffers if self._entries[at].own]
        """Indices of the buffers that each node keeps for itself, as long as they have their original shape and
        dtype."""
        self._seen_buffers = _SeenBuffers([self._entries[at] for at in self._buffers])
        self._variances: dict[torch.device, list[torch.Tensor]] = {}
        for entry in self._entries:
            if entry.is_variance:
                self._variances.setdefault(entry.tensor.device, []).append(entry.tensor)
        self._tensors = [entry.tensor for entry in self._entries]
        parameters = [entry for entry in self._entries if entry.spec.segment is Segment.PARAMETERS]
        self._parameter_forms = [(entry, (entry.tensor.device, entry.tensor.dtype)) for entry in parameters]
        self._inspected = self._last = len(self._entries) - 1
        self.on_delta: Callable[[torch.Tensor, int, torch.Tensor], None] | None = None
        """Passes each delta on to the optimizers' copies of a tensor; see `SlowWeights.add`."""
        self.copies_in_steps = True
        """Whether `after_step` may copy tensors."""

    @property
    def exchanged(self) -> tuple[ExchangedTensor, ...]:
        """The exchanged tensors, in the order of the model buffer."""
        return tuple(self._entries)

    def write_initial_values(self) -> None:
        """Write the model's current values to `live`; the daemon may overwrite them until it sends `Go`."""
        for placement, entry in zip(self._model_buffer.layout.placements, self._entries, strict=True):
            place = torch.from_numpy(self._model_buffer.live[placement.start : placement.stop])
            place.copy_(entry.tensor.detach().reshape(-1))  # not through numpy(), which makes a buffer unresizable

    @abstractmethod
    def bind(self, from_live: bool) -> None:
        """Move the model's tensors to where they stay during training; with `from_live`, load the values in `live`."""

    def needs_before_step(self) -> bool:
        """Return whether `before_step` may have anything to do."""
        return True

    @abstractmethod
    def before_step(self) -> None:
        """Add the pending deltas of exchanges to the parameters. Never waits."""

    @abstractmethod
    def catch_up(self) -> None:
        """Add all pending deltas of exchanges to the parameters, waiting for their copies to the device.

        Algorithms whose steps wait call this ahead of `before_step`, which then has nothing left to do.
        """

    @abstractmethod
    def after_step(self) -> None:
        """Start publishing those parameters that are due after the optimizer's step. Never waits."""

    def count_published(self) -> None:
        """Mark published chunks as ready for the daemon once their copies are complete.

        Call this only in the training thread.
        """
        return  # only copies from a device take time

    @abstractmethod
    def flush(self) -> None:
        """Publish the current values of all tensors, and wait until they are in `live`."""

    @abstractmethod
    def load_final_values(self) -> None:
        """Load the final parameters, with all deltas, once the models of the run agree."""

    @abstractmethod
    def load_replacement(self) -> None:
        """Overwrite the exchanged tensors with the model buffer's `replacement`. Call it just before `after_step`."""

    @abstractmethod
    def load_agreed_model(self) -> None:
        """Load `live` after the daemon has called `replace_published`. The node's own buffers stay as they are."""

    @abstractmethod
    def release(self) -> None:
        """Give the model memory of its own, and release the device's resources. May be called at any point."""

    def set_progress(self, step: int, samples: int) -> None:
        """Record how many steps and samples the parameters include, for all later publications."""
        del step, samples  # used only where parameters are copied to the model buffer

    def _exclude_reshaped_buffers(self) -> set[int]:
        """Stop publishing those of this node's own buffers whose shape or dtype has changed; return their indices.

        Quantization observers, for instance, find their shape in the first forward pass. The layout of the model buffer
        is fixed, so from then on a stand-in of the old shape takes such a buffer's place there.
        """
        left = set()
        for ordinal in self._own:
            entry = self._entries[ordinal]
            current = entry.current()
            if (current.shape, dtype_name(current.dtype)) != (entry.spec.shape, entry.spec.dtype):
                self._entries[ordinal] = self._stand_in(ordinal)
                self._tensors[ordinal] = self._entries[ordinal].tensor
                left.add(ordinal)
        if left:
            self._own = [ordinal for ordinal in self._own if ordinal not in left]
            self._seen_buffers = _SeenBuffers([self._entries[at] for at in self._buffers])
        return left

    def _stand_in(self, ordinal: int) -> ExchangedTensor:
        """Return an entry for a new buffer outside the model, with the values that `live` has for this tensor."""
        entry, placement = self._entries[ordinal], self._model_buffer.layout.placements[ordinal]
        values = torch.from_numpy(self._model_buffer.live[placement.start : placement.stop]).view(entry.spec.shape)
        holder = nn.Module()
        holder.register_buffer(entry.slot, values.to(entry.tensor.device, entry.tensor.dtype, copy=True))
        return replace(entry, owner=holder, tensor=holder.get_buffer(entry.slot))

    def _put_back_buffers(self) -> None:
        """Put back the original tensors of buffers that a forward pass has replaced (`self.mean = ...`).

        Each original gets the value of its replacement.
        """
        for ordinal in self._buffers:
            entry = self._entries[ordinal]
            if entry.current() is not entry.tensor:
                entry.put_back()

    def _inspect(self, everything: bool = False) -> None:
        """Raise `ModelError` if a tensor was replaced, as by `load_state_dict(assign=True)`.

        Each call checks only one tensor, the next in turn, unless `everything` is set.
        """
        self._inspected = self._inspected + 1 if self._inspected < self._last else 0
        for ordinal in range(self._last + 1) if everything else (self._inspected,):
            if not self._is_in_place(ordinal):
                raise moved_error(self._entries[ordinal])

    def is_moved(self) -> bool:
        """Return whether the script has its model on another device or in another dtype, as to save it from there."""
        return any((entry.tensor.device, entry.tensor.dtype) != form for entry, form in self._parameter_forms)

    @abstractmethod
    def _is_in_place(self, ordinal: int) -> bool:
        """Return whether the model still has the tensor that it had at `join`."""

    def _clamp_variances(self) -> None:
        """Set negative running variances to 0.

        A delta is half the difference between two nodes' earlier values. If this node's variance has fallen far enough
        since then, adding the delta makes it negative, and evaluation would take its square root. Like an optimizer
        step, clamping changes only the local model: the deltas of both sides of an exchange still cancel out.
        """
        for variances in self._variances.values():
            torch._foreach_clamp_min_([variance.data for variance in variances], 0.0)  # unseen by autograd


class _SeenBuffers:
    """Notices that a model's buffers have changed, with a fixed number of Python calls, as each step asks."""

    def __init__(self, entries: Sequence[ExchangedTensor]) -> None:
        self._owners = [entry.owner for entry in entries]
        self._slots = [entry.slot for entry in entries]
        self._tensors = [entry.tensor for entry in entries]
        self._own = [entry.tensor for entry in entries if entry.own]
        self._own_forms = list(map(_FORM_OF, self._own))

    def are_unchanged(self) -> bool:
        """Return whether the model has the same tensors, and the node's own ones have the same shapes and dtypes."""
        current = map(operator.getitem, map(_BUFFERS_OF, self._owners), self._slots)
        try:
            same = all(map(operator.is_, current, self._tensors))
        except KeyError:  # a buffer was removed
            return False
        return same and list(map(_FORM_OF, self._own)) == self._own_forms


def moved_error(entry: ExchangedTensor) -> ModelError:
    """Return the error for a tensor that the script moved or replaced after `join`."""
    return ModelError(
        f"tensor {entry.spec.name} was moved or replaced after join(), so it cannot be averaged with other nodes: call "
        "model.to(), .half() or load_state_dict(assign=True) before join()"
    )
