"""Find out whether an iteration writes into a table that has an entry for each row of the training data.

A node that repeats iterations would fill in only its own rows.
"""

from __future__ import annotations

import operator
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from adpsgd_node.trainer.dry.structures import tensors_in
from adpsgd_node.trainer.independence.object_state import differences
from adpsgd_node.trainer.search import name_of, objects_near, script_variables

MAX_SEARCHED = 10_000
"""Most objects among which tables are looked for, those nearest to the script's variables first."""
MAX_TABLE_BYTES = 1 << 30
"""A larger array is taken for the data itself, which may lie on a disk."""
MAX_COPIED = 1 << 20
"""Of a table with more values, only so many are compared, but at least one for each row."""
WRITING_ITERATIONS = 2
"""A table must change in so many real iterations in a row. The end of an epoch may change it once."""


class RowTables:
    """Compares the script's tables before and after a few real iterations."""

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        data: Any,
        sizes: Collection[int] | None,
        batch: int,
        found: Callable[[str], None],
    ) -> None:
        """sizes: the rows of the data set and of those in it; None without a loader. found: gets the table's name."""
        self.is_done = sizes is not None and not sizes
        self._optimizers = optimizers
        self._data, self._sizes, self._batch, self._found = data, sizes or (), batch, found
        # Without a loader, a history with an entry for each step may be taken for the data. It gets one row at a time.
        self._least_rows = 1 if sizes else 2
        self._tables: list[Any] | None = None
        self._before: list[Any] | None = None
        self._iterations = 0
        self._step: int | None = None
        """The script's step in which the latest iteration has ended."""

    def iteration_begins(self) -> None:
        if self.is_done:
            return
        if self._tables is None:
            things = list(objects_near([self._data, *script_variables()], MAX_SEARCHED, not_inside=(Optimizer,)))
            # A `state_dict` that the script keeps shares its memory with the weights, or with the optimizer's state.
            trained = _trained_memory(self._optimizers)
            things = [one for one in things if not (_is_plain_tensor(one) and one.data_ptr() in trained)]
            self._sizes = self._sizes or _sizes_of_largest(things)
            self._tables = list(filter(self._may_be_table, things))
        self._before = list(map(self._reading, self._tables))

    def iteration_ends(self, step: int) -> None:
        """Call this before the next batch is loaded, as a data set's cache is no table of the training."""
        if self._tables is None or self._before is None:
            return
        pairs, self._before = zip(self._tables, self._before, strict=True), None
        written = [table for table, before in pairs if self._has_written_rows(table, before)]
        last_step, self._step = self._step, step
        if not written and last_step in (None, step):  # a script may fetch all batches of a step before it computes
            return
        self._tables = written
        self._iterations += 1
        self.is_done = not self._tables or self._iterations == WRITING_ITERATIONS
        if self.is_done and self._tables:
            name = name_of(self._tables[0])
            self._found(f"`{name}`" if name else f"a {type(self._tables[0]).__name__}")

    def _may_be_table(self, thing: Any) -> bool:
        kind = type(thing)
        if kind is list:
            return len(thing) in self._sizes
        if kind in (dict, defaultdict, OrderedDict):  # a dict by row fills up during the first epoch
            return not thing or isinstance(next(iter(thing)), int | np.integer)
        is_array = kind is np.ndarray and thing.dtype.kind in "biuf" and thing.flags.writeable
        if not (is_array or _is_plain_tensor(thing)):
            return False
        return thing.nbytes <= MAX_TABLE_BYTES and any(size in self._sizes for size in thing.shape)

    def _reading(self, table: Any) -> Any:
        """Return a copy of a table's entries. For an array, that is a tensor with some values of each row."""
        if isinstance(table, list):
            return list(table)
        if isinstance(table, dict):
            return list(table.values()) if len(table) in self._sizes else len(table)
        axis = next((axis for axis, size in enumerate(table.shape) if size in self._sizes), 0)
        rows = table.movedim(axis, 0) if isinstance(table, Tensor) else np.moveaxis(table, axis, 0)
        if rows.ndim > 1:
            index: Any = slice(None), *[0] * (rows.ndim - 2), slice(1 + MAX_COPIED // len(rows))
            rows = rows[index]
        return rows.clone() if isinstance(rows, Tensor) else torch.from_numpy(rows.astype(np.float64))

    def _has_written_rows(self, table: Any, before: Any) -> bool:
        """Return whether some rows of a table have changed, but not all, as they do in an average of the weights."""
        if isinstance(before, int):
            return len(table) - before == self._batch > 1
        if not len(table) or isinstance(after := self._reading(table), int) or len(after) != len(before):
            return False
        if isinstance(before, list):
            return self._least_rows <= sum(map(operator.is_not, before, after)) < len(before)
        if after.shape != before.shape:
            return False
        return self._least_rows <= int(differences(before, after).reshape(len(before), -1).any(1).sum()) < len(before)


def _trained_memory(optimizers: Sequence[Optimizer]) -> set[int]:
    """Return the addresses of the optimizers' parameters, and of their gradients and states."""
    tensors: list[Any] = []
    for optimizer in optimizers:
        for parameter in (one for group in optimizer.param_groups for one in group["params"]):
            tensors += parameter.data, parameter.grad, *tensors_in(optimizer.state.get(parameter))
    return {one.data_ptr() for one in tensors if _is_plain_tensor(one)}


def _sizes_of_largest(things: list[Any]) -> set[int]:
    """Return the lengths of the longest list and of the longest array, one of which is likely the script's data."""
    lists = (one for one in things if type(one) is list)
    arrays = (one for one in things if type(one) in (np.ndarray, np.memmap) or _is_plain_tensor(one))
    return {max(map(len, lists), default=0), max((len(one) for one in arrays if one.ndim), default=0)} - {0}


def _is_plain_tensor(thing: Any) -> bool:
    if type(thing) is not Tensor:
        return False
    has_dense_values = thing.layout is torch.strided and not (thing.is_meta or thing.is_nested)
    return has_dense_values and not thing.requires_grad
