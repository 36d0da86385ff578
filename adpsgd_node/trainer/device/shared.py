"""Train an fp32 model on the CPU directly in the model buffer, the memory that is shared with the daemon.

The model's tensors are views into the model buffer's vector `live`. So the daemon sees each step without a copy, and
the deltas of exchanges are added in place. The few tensors that must keep their own memory are copied after each step.
"""

from __future__ import annotations

import torch

from adpsgd_node.model_buffer import DeltaApplier, SharedModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.trainer.device.replica import Replica, moved_error
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.inventory import ExchangedTensor, Inventory

RESIZED_BYTES = 64 << 10
"""Largest node-local buffer that the script may resize in place, as quantization observers do with theirs.

A node-local buffer is one that nodes do not average. Up to this size it keeps its own memory, which costs a copy in
each step. A larger buffer, such as a memory bank, lies in the model buffer: the script can replace it by a buffer of
another shape, but cannot resize it.
"""


class SharedReplica(Replica):
    """The exchanged tensors of a model, as views into the model buffer."""

    def __init__(self, inventory: Inventory, model_buffer: SharedModelBuffer) -> None:
        super().__init__(inventory, model_buffer)
        self._shared = model_buffer
        """`_model_buffer` with its own type."""
        self._apply_deltas = DeltaApplier(model_buffer)
        """Adds the deltas of exchanges to the parameters in the model buffer."""
        self._parts = model_buffer.layout.parts()
        model_buffer.recover()  # an earlier trainer may have ended while it added deltas
        self._places: list[torch.Tensor] = []
        """Each tensor's memory in the model buffer, in row-major order."""
        self._addresses: list[int] = []
        """Each tensor's address after `_place`, to notice when the script gives it other memory."""
        self._separate: list[torch.Tensor] = []
        """Tensors that keep their own memory: those in another memory format (channels_last), and small node-local
        buffers, which the script may resize."""
        self._model_buffer_copies: list[torch.Tensor] = []
        """For each tensor in `_separate`, its copy in the model buffer."""

    def bind(self, from_live: bool) -> None:  # noqa: ARG002 - `live` is right in either case
        """Move the tensors into `live`, which already holds the values to start from."""
        live = self._model_buffer.live
        self._place(
            [
                torch.from_numpy(live[placement.start : placement.stop]).view(placement.spec.shape)
                for placement in self._model_buffer.layout.placements
            ]
        )

    def needs_before_step(self) -> bool:
        """Return whether there are deltas to add, or tensors to put back. Most steps have neither."""
        model_buffer = self._shared
        return (
            model_buffer.version.tobytes() != model_buffer.applied_version.tobytes()  # faster than numpy's comparison
            or model_buffer.header.redo_commit != 0
            or (bool(self._buffers) and not self._seen_buffers.are_unchanged())
            or list(map(torch.Tensor.data_ptr, self._tensors)) != self._addresses
        )

    def before_step(self) -> None:
        """Add the pending deltas of exchanges to the parameters, in the model buffer."""
        self._restore_moved()
        if self._separate and self._model_buffer.pending_count():
            self._copy_to_model_buffer()  # the script may have changed them since the last step
        if self._apply_deltas.apply_deltas(applied=self._pass_on if self.on_delta else None):
            self._copy_from_model_buffer()
            self._clamp_variances()

    def catch_up(self) -> None:
        """Add the pending deltas at once, as there is no copy to a device to wait for."""
        self.before_step()

    def after_step(self) -> None:
        """Copy tensors with their own memory to the model buffer; all others are in it already."""
        self._inspect()
        if self._separate:
            self._copy_to_model_buffer()

    def flush(self) -> None:
        self._restore_moved()
        self._inspect(everything=True)
        self._copy_to_model_buffer()

    def load_final_values(self) -> None:
        self._apply_deltas.apply_deltas(force=True)
        self._copy_from_model_buffer()
        self._clamp_variances()

    def load_replacement(self) -> None:
        self._restore_moved()
        self._model_buffer.live[:] = self._model_buffer.replacement
        self._copy_from_model_buffer()
        self._clamp_variances()

    def load_agreed_model(self) -> None:
        self._copy_from_model_buffer()
        self._clamp_variances()

    def release(self) -> None:
        """Copy the model's tensors out of the model buffer into ordinary memory."""
        for tensor in self._tensors:
            tensor.data = tensor.data.clone()
        self._places, self._addresses, self._separate, self._model_buffer_copies = [], [], [], []

    def _pass_on(self, chunk: int, delta: Vector) -> None:
        """Call `on_delta` for each tensor of a chunk that has got this delta."""
        assert self.on_delta is not None, "else no delta is computed"
        for ordinal, first, last, at in self._parts[chunk]:
            self.on_delta(self._tensors[ordinal], first, torch.from_numpy(delta[at : at + last - first]))

    def _is_in_place(self, ordinal: int) -> bool:
        """Return whether the model still has this tensor, at the address that it had when it was placed."""
        return self._entries[ordinal].current().data_ptr() == self._addresses[ordinal]

    def _place(self, memory: list[torch.Tensor]) -> None:
        """Point each tensor at its memory in the model buffer.

        The parameter objects stay the same, so optimizers and tied weights are not affected.

        Two kinds of dense tensors get separate memory instead. One is small node-local buffers (see `RESIZED_BYTES`).
        The other is tensors in a memory format such as channels_last. The model buffer is row-major, as all nodes must
        agree on one order, but such a tensor must keep its format: fused optimizers walk through a parameter and its
        state side by side.
        """
        self._places, self._separate, self._model_buffer_copies = memory, [], []
        for entry, tensor, place in zip(self._entries, self._tensors, memory, strict=True):
            if _is_dense(tensor) and (_may_be_resized(entry) or not tensor.is_contiguous()):
                home = torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=tensor.device)
                home.copy_(place)
                self._separate.append(home)
                self._model_buffer_copies.append(place)
            else:
                home = _with_own_storage(place, tensor.stride() if tensor.is_contiguous() else place.stride())
            tensor.data = home
        self._addresses = [tensor.data_ptr() for tensor in self._tensors]
        self.copies_in_steps = bool(self._separate)

    def _copy_to_model_buffer(self) -> None:
        """Copy tensors with their own memory into the model buffer."""
        if self._separate:
            torch._foreach_copy_(self._model_buffer_copies, self._separate)

    def _copy_from_model_buffer(self) -> None:
        """Copy the model buffer's values back to the tensors with their own memory."""
        if self._separate:
            torch._foreach_copy_(self._separate, self._model_buffer_copies)

    def _restore_moved(self) -> None:
        """Undo what the script has done to the tensors' places: other memory, or other tensors in place of buffers."""
        buffers_changed = bool(self._buffers) and not self._seen_buffers.are_unchanged()
        left = buffers_changed and self._exclude_reshaped_buffers()
        if left or list(map(torch.Tensor.data_ptr, self._tensors)) != self._addresses:
            self._move_back()
        if buffers_changed:
            self._put_back_buffers()

    def _move_back(self) -> None:
        """Move tensors back into the model buffer if the script has given them other memory, as by `p.data = average`.

        They keep their new values. Sending a tensor to another process moves it, too; that causes a warning, as the
        other process sees no further updates. Raises `ModelError` if a tensor has another shape, dtype or device.
        """
        shared = ""
        for entry, place, address in zip(self._entries, self._places, self._addresses, strict=True):
            tensor = entry.tensor.detach()
            if (tensor.shape, tensor.dtype, tensor.device) != (place.shape, place.dtype, place.device):
                raise moved_error(entry)
            if tensor.data_ptr() != address and tensor.device.type == "cpu" and _is_shared(tensor):
                shared = shared or entry.spec.name
            if tensor.data_ptr() != place.data_ptr():
                place.copy_(tensor)
        self._place(self._places)
        if shared:
            warn(
                f"tensor {shared} was shared with another process, such as a worker of this script. While training "
                "goes on, that process keeps the present values: send the model to that process again when it needs "
                "newer values"
            )


def _with_own_storage(place: torch.Tensor, stride: tuple[int, ...]) -> torch.Tensor:
    """Return a tensor over the memory of `place`, with a storage that covers nothing else.

    `torch.save` and `deepcopy` copy whole storages, which would be the entire model buffer.
    """
    start = place.storage_offset() * place.element_size()
    storage = place.untyped_storage()[start : start + place.nbytes]
    return torch.empty(0, dtype=place.dtype, device=place.device).set_(storage, 0, place.shape, stride)


def _may_be_resized(entry: ExchangedTensor) -> bool:
    """Return whether a tensor is a node-local buffer that is small enough to keep its own memory."""
    return entry.own and entry.tensor.nbytes <= RESIZED_BYTES


def _is_dense(tensor: torch.Tensor) -> bool:
    """Return whether a tensor fills its memory without gaps, in any dimension order."""
    return torch.empty_like(tensor, device="meta", memory_format=torch.preserve_format).stride() == tensor.stride()


def _is_shared(tensor: torch.Tensor) -> bool:
    return bool(tensor.is_shared())  # type: ignore[no-untyped-call]
