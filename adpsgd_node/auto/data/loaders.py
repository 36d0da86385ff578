"""Patch DataLoader, so that `--auto` sees the start of each *pass*, that is, of each iteration over a loader.

Subclasses may have their own `__iter__`, so there are several cases:

| the loader's `__iter__` | how its passes are seen |
|---|---|
| is that of torch | `DataLoader.__iter__` is patched |
| calls that of torch | likewise, but the pass is over a snapshot; see `loader_snapshot` |
| calls `_get_iterator()` | that method is patched |
| is that of torchdata | `libraries` patches it |
| cuts its epochs from one endless iterator | that `__iter__` is wrapped; see `endless_loader` |
| anything else | they are not seen, and the script is refused with the name of the class |
"""

from __future__ import annotations

import functools
import itertools
import threading
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.auto.data.endless_loader import feed_of
from adpsgd_node.auto.data.loader_snapshot import snapshot_of
from adpsgd_node.errors import ConfigError
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.data.order import ALONE, length_of, order_of
from adpsgd_node.trainer.loader import index_sampler
from adpsgd_node.trainer.reporting.unchanged_script import LOOP_LINES
from adpsgd_node.trainer.search import instances_of

Iterate = Callable[[Any], Iterator[Any]]
"""Begins a pass over a loader, as the loader does without `--auto`."""
BeginPass = Callable[[DataLoader[Any], Iterate], Iterator[Any]]
"""Returns the iterator for a new pass, given the loader and the loader's own way to begin a pass."""

_OWN = "_adpsgd_is_own"
"""Attribute that marks the wrapper around the `__iter__` of a subclass."""

_thread = threading.local()
"""Its attribute `in_own_iter` is true while this thread runs the original `DataLoader.__iter__`.

That method calls `_get_iterator`, whose patch must not begin the same pass a second time.
"""


def patch_loaders(begin_pass: BeginPass) -> None:
    """Make `begin_pass` return the iterator of each pass over a DataLoader."""
    create, own_iter = DataLoader.__init__, DataLoader.__iter__

    def iterate(loader: DataLoader[Any]) -> Iterator[Any]:
        _thread.in_own_iter = True
        try:
            return own_iter(loader)
        finally:
            _thread.in_own_iter = False

    def kept_iterator(loader: DataLoader[Any]) -> Iterator[Any] | None:
        if (feed := feed_of(loader) if hasattr(type(loader).__iter__, _OWN) else None) is not None:
            feed.outside = itertools.chain.from_iterable(begin_pass(loader, iterate) for _ in itertools.count())
        return feed

    @Patch.PASSES.over(DataLoader, "__init__")
    def created(loader: DataLoader[Any], *args: Any, **kwargs: Any) -> None:
        create(loader, *args, **kwargs)
        if _has_own_iter(loader) and not hasattr(type(loader).__iter__, _OWN):
            _wrap_own_iter(type(loader), begin_pass, iterate)

    @Patch.PASSES.over(DataLoader, "__iter__")
    def patched_iter(loader: DataLoader[Any]) -> Iterator[Any]:
        return kept_iterator(loader) or begin_pass(_as_torch_sees(loader), iterate)

    if not hasattr(DataLoader, "_get_iterator"):  # then no subclass can call it either
        return
    get_iterator = DataLoader._get_iterator

    @Patch.PASSES.over(DataLoader, "_get_iterator")
    def patched_get_iterator(loader: DataLoader[Any]) -> Iterator[Any]:
        if getattr(_thread, "in_own_iter", False):
            return get_iterator(loader)
        if feed := kept_iterator(loader):
            return feed
        # With persistent workers, a subclass would call the private `_reset` of the iterator that it gets.
        return get_iterator(loader) if loader.persistent_workers else begin_pass(_as_torch_sees(loader), get_iterator)


def _as_torch_sees(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return what stands for a loader in a pass that it begins at this moment."""
    kind = type(loader)
    # `node.loader` calls the subclass's `__iter__` itself for each start. And a copy must not clean up a second time.
    needs_snapshot = hasattr(kind.__iter__, _OWN) and not hasattr(kind, "assigned_loader")
    return snapshot_of(loader) if needs_snapshot and not hasattr(kind, "__del__") else loader


def _wrap_own_iter(kind: Any, begin_pass: BeginPass, iterate: Iterate) -> None:
    """Make the `__iter__` of a subclass begin a pass, for those of its loaders that keep one endless iterator."""
    own_iter = kind.__iter__

    @Patch.PASSES.over(kind, "__iter__")
    def by_epochs(loader: DataLoader[Any]) -> Any:
        own = functools.partial(own_iter, loader)
        # A further subclass that calls this method has begun the pass already.
        if type(loader).__iter__ is not by_epochs or (feed := feed_of(loader, own)) is None:
            return own()
        return begin_pass(loader, lambda one: feed.through(own, iterate(one)))

    setattr(by_epochs, _OWN, True)


def check_epochs(loader: DataLoader[Any]) -> None:
    """Raise `ConfigError` if a loader that keeps its iterator has a sampler that never ends.

    `endless_loader` serves such a loader, unless it had no length yet when it made that iterator.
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
    return hasattr(type(loader).__iter__, _OWN) or not hasattr(type(loader).__iter__, "__wrapped__")
