"""Find out whether loading a batch has an effect on later batches, which a dry iteration would lack."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, StackDataset, Subset

from adpsgd_node.system.source_files import is_installed
from adpsgd_node.trainer.data.ordered_indices import ordered_items
from adpsgd_node.trainer.data.sampler_epochs import MAX_WRAPPERS
from adpsgd_node.trainer.independence.object_state import ObjectState

RISING_BATCHES = 2
"""A number is a counter if loading has raised it for so many batches in a row."""
MAX_DATA_SETS = 64


class LoaderCounts:
    """Compares the numbers of a loader's collator and data set before and after some batches."""

    def __init__(self, found: Callable[[str], None]) -> None:
        """found: gets the counter's name."""
        self.is_done = False
        self._found = found
        self._rising: set[str] = set()
        self._batches = 0

    def load(self, loader: Any, load: Callable[[], Any]) -> Any:
        """Return what `load` returns, which is the loader's next batch."""
        if self.is_done or not isinstance(loader, DataLoader) or loader.num_workers:  # workers have their own copies
            self.is_done = True
            return load()
        before = _state_of(loader)
        batch = load()
        counts = ((old.number, new.number, new.name) for old, new in before.changes(_state_of(loader)))
        rising = {name for old, new, name in counts if old is not None and new is not None and _counts_up(old, new)}
        self._rising, self._batches = self._rising & rising if self._batches else rising, self._batches + 1
        self.is_done = not self._rising or self._batches == RISING_BATCHES
        if self.is_done and self._rising:
            self._found(f"`{min(self._rising)}`")
        return batch


def _counts_up(old: float, new: float) -> bool:
    """Return whether a number has risen by a whole amount, unlike a sum of times."""
    return new > old and (new - old).is_integer()


def _state_of(loader: DataLoader[Any]) -> ObjectState:
    roots: list[Any] = [loader.collate_fn]
    if not isinstance(loader.dataset, IterableDataset):  # each node reads all rows of a stream anyway
        roots += data_sets_in(loader.dataset)
    named = ((getattr(root, "__name__", None) if callable(root) else None, root) for root in roots)
    return ObjectState(((name or type(root).__name__, root) for name, root in named), only_numbers=True)


def own_data_in_order(loader: Any, sampler: Any) -> str:
    """Return the class of a loader's data set if that is the project's own and is read in order; else an empty text."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return ""
    for _ in range(MAX_WRAPPERS):
        if type(sampler).__module__.startswith("accelerate."):
            sampler = getattr(sampler, "batch_sampler", sampler)
    if ordered_items(sampler) is None:
        return ""
    return next((type(data).__name__ for data in data_sets_in(loader.dataset) if _is_own(type(data))), "")


def data_sets_in(data: Any, depth: int = MAX_WRAPPERS) -> Iterator[Any]:
    """Yield a data set, and those that torch's wrappers hold."""
    yield data
    inner: Any = ()
    if isinstance(data, Subset):
        inner = [data.dataset]
    elif isinstance(data, ConcatDataset | StackDataset):
        inner = data.datasets.values() if isinstance(data.datasets, dict) else data.datasets
    for part in list(inner)[:MAX_DATA_SETS] if depth else ():
        yield from data_sets_in(part, depth - 1)


def _is_own(kind: type) -> bool:
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return kind.__module__ == "__main__" or (file is not None and not is_installed(file))
