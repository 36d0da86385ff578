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

EQUAL_RISES, RISES = 3, 8
"""A number is a counter if loading has raised it by one amount for so many batches, or by any amounts for so many. A
cache's latest index also rises a few times in a row, but eight times only once in 360,000 checks."""
MAX_DATA_SETS = 64


class LoaderCounts:
    """Compares the numbers of a loader's collator and data set before and after some batches.

    One object serves all checks of a script, as a node among many loads only few batches in each check.
    """

    def __init__(self, found: Callable[[str], None]) -> None:
        """found: gets the counter's name."""
        self.is_done = False
        self._found = found
        self._rises: dict[str, list[float]] = {}
        """The numbers that each compared batch has raised, with the amounts."""

    def check_begins(self) -> None:
        self.is_done = False

    def load(self, loader: Any, load: Callable[[], Any]) -> Any:
        """Return what `load` returns, which is the loader's next batch."""
        if self.is_done or not isinstance(loader, DataLoader) or loader.num_workers:  # workers have their own copies
            self.is_done = True
            return load()
        before = _state_of(loader)
        batch = load()
        changes = before.changes(_state_of(loader))
        rises = {new.name: rise for old, new in changes if (rise := _whole_rise(old.number, new.number))}
        earlier = self._rises or {name: [] for name in rises}
        self._rises = {name: [*amounts, rises[name]] for name, amounts in earlier.items() if name in rises}
        counters = [name for name, amounts in self._rises.items() if _is_counter(amounts)]
        self.is_done = bool(counters) or not self._rises
        if counters:
            self._found(f"`{min(counters)}`")
        return batch


def _whole_rise(old: float | None, new: float | None) -> float:
    """Return by how much a number has risen; 0 unless that is a whole amount, unlike that of a sum of times."""
    rise = 0.0 if old is None or new is None else float(new - old)
    return rise if rise > 0 and rise.is_integer() else 0.0


def _is_counter(rises: list[float]) -> bool:
    return len(rises) >= (EQUAL_RISES if len(set(rises)) == 1 else RISES)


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
