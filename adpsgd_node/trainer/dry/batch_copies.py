"""Give a dry iteration a copy of the last real batch."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from adpsgd_node.trainer.dry.kept import Kept
from adpsgd_node.trainer.dry.structures import mapped

CHECKED_BATCHES = 2
"""The first batches, whose large tensors are copied to find out whether the script changes them in place."""


class BatchCopies:
    """Keeps the last real batch of one loader. A large tensor is shared with the script, unless that changes it."""

    def __init__(self) -> None:
        self.has_batch = False
        self._batch: Any = None
        """The batch, with a `Kept` in place of each tensor."""
        self._tensors: list[Kept] = []
        self._spare: Any = None
        """An early batch with copies of all its tensors, in case the script changes a later one after all."""
        self._watched: list[tuple[Tensor, Kept]] = []
        self._pinned: set[Kept] = set()
        """The page-locked tensors of the batch. The copy of any other one to a GPU would make the script wait."""
        self._may_pin = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        self._checks_left = CHECKED_BATCHES
        self._is_changed = False

    def keep(self, batch: Any) -> None:
        """Note a real batch, before the script gets it."""
        self._check()
        is_watched = self._checks_left > 0
        self._checks_left -= is_watched
        self._tensors, self._pinned = [], set()

        def keep(tensor: Tensor) -> Kept:
            kept = Kept(tensor, copies=is_watched or self._is_changed)
            if self._may_pin and tensor.is_cpu and tensor.layout is torch.strided and tensor.is_pinned():
                self._pinned.add(kept)
            if kept.is_large:
                self._tensors.append(kept)
                if is_watched:
                    self._watched.append((tensor, kept))
            return kept

        self._batch, self.has_batch = mapped(batch, keep), True
        if is_watched:
            self._spare = self._batch

    def copy(self) -> Any:
        """Return a copy of the batch, which the script may change as it has changed the real ones."""
        self._check()
        if any(kept.is_changed for kept in self._tensors):
            self._batch, self._tensors, self._is_changed = self._spare, [], True
        return mapped(self._batch, self._copy_of, Kept)

    def _copy_of(self, kept: Kept) -> Tensor:
        tensor = kept.get()
        assert tensor is not None, "a changed batch has been replaced"
        is_shared = kept.is_large and not (self._is_changed or self._batch is self._spare)
        if kept in self._pinned and not (is_shared and tensor.is_pinned()):
            return torch.empty_like(tensor, pin_memory=True).copy_(tensor).requires_grad_(kept.requires_grad)
        return (tensor.detach() if is_shared else tensor.clone()).requires_grad_(kept.requires_grad)

    def _check(self) -> None:
        """Compare the values of the first batches, as a write through `data` or numpy leaves no other trace."""
        for tensor, kept in self._watched:
            self._is_changed |= not (kept.is_like(tensor) and kept.equals(tensor))
        if not self._checks_left and self._batch is not self._spare:
            self._watched = []


def with_rows(batch: Any, rows: int, usual: int) -> Any:
    """Return the first rows of a batch of `usual` rows; the whole batch if its parts do not all have that length."""
    parts = _parts_of(batch)
    if not parts or any(len(part) != usual for part in parts):
        return batch
    return _cut(batch, rows)


def _is_column(value: Any) -> bool:
    """Return whether a value has an entry for each row, as `default_collate` makes them of tensors and of texts."""
    if isinstance(value, torch.Tensor):
        return value.ndim > 0 and value.layout is torch.strided
    return isinstance(value, list | tuple) and all(isinstance(entry, str) for entry in value)


def _parts_of(value: Any) -> list[Any]:
    if _is_column(value):
        return [value]
    entries = value.values() if hasattr(value, "values") and hasattr(value, "keys") else value
    if entries is value and type(value) not in (list, tuple):
        return [()]  # nothing shows how to cut this
    return [part for entry in entries for part in _parts_of(entry)]


def _cut(value: Any, rows: int) -> Any:
    if _is_column(value):
        return value[:rows]
    if type(value) in (list, tuple):
        return type(value)(_cut(entry, rows) for entry in value)
    for key in list(value.keys()):
        value[key] = _cut(value[key], rows)
    return value
