"""Patch DataLoader, so that `--auto` sees the start of each *pass*, that is, of each iteration over a loader.

Subclasses may have their own `__iter__`, so there are several cases:

| the loader's `__iter__` | how its passes are seen |
|---|---|
| is that of torch, or calls it | `DataLoader.__iter__` is patched |
| calls `_get_iterator()` | that method is patched |
| is that of torchdata | `stateful_loader` patches it |
| only takes `len(self)` batches from one endless iterator | the loader gets the `__iter__` of torch back |
| anything else | they are not seen, and the script is refused with the name of the class |
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.data.loader import index_sampler
from adpsgd_node.trainer.data.order import ALONE, length_of, order_of
from adpsgd_node.trainer.rate.override import override, plain_type
from adpsgd_node.trainer.reporting.unchanged_script import LOOP_LINES
from adpsgd_node.trainer.search import instances_of

Iterate = Callable[[Any], Iterator[Any]]
"""Begins a pass over a loader, as the loader does without `--auto`."""
BeginPass = Callable[[DataLoader[Any], Iterate], Iterator[Any]]
"""Returns the iterator for a new pass, given the loader and the loader's own way to begin a pass."""

_TAKES_AN_EPOCH = {"range", "len", "next", "iterator"}
"""The `co_names` of an `__iter__` that consists of `for _ in range(len(self)): yield next(self.iterator)`."""

_thread = threading.local()
"""Its attribute `in_own_iter` is true while this thread runs the original `DataLoader.__iter__`.

That method calls `_get_iterator`, whose patch must not begin the same pass a second time.
"""


def patch_loaders(begin_pass: BeginPass) -> None:
    """Make `begin_pass` return the iterator of each pass over a DataLoader."""
    own_iter, get_iterator = DataLoader.__iter__, DataLoader._get_iterator

    def iterate(loader: DataLoader[Any]) -> Iterator[Any]:
        _thread.in_own_iter = True
        try:
            return own_iter(loader)
        finally:
            _thread.in_own_iter = False

    @functools.wraps(own_iter)
    def patched_iter(loader: DataLoader[Any]) -> Iterator[Any]:
        _stop_repeating(loader)
        return begin_pass(loader, iterate)

    @functools.wraps(get_iterator)
    def patched_get_iterator(loader: DataLoader[Any]) -> Iterator[Any]:
        # With persistent workers, a subclass would call the private `_reset` of the iterator that it gets.
        if getattr(_thread, "in_own_iter", False) or loader.persistent_workers:
            return get_iterator(loader)
        return begin_pass(loader, get_iterator)

    DataLoader.__iter__ = patched_iter  # type: ignore[assignment]
    DataLoader._get_iterator = patched_get_iterator  # type: ignore[assignment]


def check_epochs(loader: DataLoader[Any]) -> None:
    """Raise `ConfigError` if a loader that keeps its iterator has a sampler that never ends.

    Such a loader cuts all its epochs from one pass, so they cannot be made the epochs of the run.
    """
    if isinstance(loader.dataset, IterableDataset) or not length_of(loader):
        return
    if order_of(loader, index_sampler(loader), "", ALONE).endless:
        raise ConfigError(
            f"--auto cannot divide this script's data among the nodes: {type(loader).__name__} keeps one iterator over "
            "a sampler that repeats without end, so its epochs cannot be made those of the run. Use a plain "
            "torch.utils.data.DataLoader, with persistent_workers=True to keep the workers"
        )


def why_not_seen() -> str:
    """Return the end of an error message: why no pass was seen before an optimizer's step, and what to do."""
    if names := unseen_loaders():
        return (
            f"its batch is from no pass that --auto has seen. {' or '.join(names)} has an `__iter__` of its own. If "
            "that is the training loader, let its `__iter__` take the batches from `super().__iter__()`. Or: "
            f"{LOOP_LINES}"
        )
    return f"no backward pass on a batch of a torch DataLoader came before. {LOOP_LINES}"


def unseen_loaders() -> list[str]:
    """Return the class names of the script's loaders whose passes may not be seen."""
    return sorted({type(one).__name__ for one in instances_of(DataLoader) if _has_own_iter(one)})


def _has_own_iter(loader: DataLoader[Any]) -> bool:
    """Return whether a loader's `__iter__` is none of the patched ones."""
    return not hasattr(type(loader).__iter__, "__wrapped__")


def _stop_repeating(loader: DataLoader[Any]) -> None:
    """Give a loader a new pass for each epoch, if it uses one endless iterator only to keep its workers alive.

    `InfiniteDataLoader` of ultralytics and `MultiEpochsDataLoader` of timm wrap their sampler in one that repeats it,
    and call `super().__iter__()` once, in their constructor. Their `__iter__` is replaced only if it does nothing but
    take an epoch's batches from that iterator.
    """
    code = getattr(plain_type(loader).__iter__, "__code__", None)
    if code is None or set(code.co_names) != _TAKES_AN_EPOCH:
        return
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    repeating = getattr(loader, name)
    inner = getattr(repeating, "sampler", None)
    if isinstance(inner, BatchSampler) or (length_of(repeating) is None and length_of(inner)):
        vars(loader)[name] = inner
        override(loader, __iter__=DataLoader.__iter__, __len__=DataLoader.__len__)
