"""Give the node's iterators the attributes that scripts use on torch's iterator of a DataLoader.

These attributes are private, but in wide use: SpeechBrain's checkpoints store `_num_yielded`, and other scripts call
`_shutdown_workers()` or read `_dataset`. Forwarding them is not enough, as a pass creates torch's iterator only for its
first batch, may replace it when further samples are assigned, and drops it at the end.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any, Self

from adpsgd_node.trainer.data.prefetching import Feed, Loading, trains

_OF_LOADER = {
    "_auto_collation": "_auto_collation",
    "_collate_fn": "collate_fn",
    "_dataset": "dataset",
    "_dataset_kind": "_dataset_kind",
    "_drop_last": "drop_last",
    "_index_sampler": "_index_sampler",
    "_num_workers": "num_workers",
    "_persistent_workers": "persistent_workers",
    "_pin_memory": "pin_memory",
    "_prefetch_factor": "prefetch_factor",
    "_timeout": "timeout",
    "_worker_init_fn": "worker_init_fn",
}
"""The attributes that torch's iterator copies from its loader, each with its name there."""
_WHILE_IDLE = {"_base_seed": 0, "_shared_seed": None}
_WHILE_WORKERS_IDLE = {
    "_rcvd_idx": 0,
    "_send_idx": 0,
    "_shutdown": False,
    "_shutdown_workers": lambda: None,
    "_tasks_outstanding": 0,
    "_workers": (),
}
"""Values for a pass that has no iterator of torch. As in torch, only a loader with workers has the second group."""


class PassIterator:
    """An iterator that a script gets in place of torch's. It yields `batches`, unless a subclass overrides `_take`."""

    def __init__(self, loader: Any, batches: Iterator[Any] | None = None) -> None:
        self.loader = loader
        self._batches = batches
        """The iterator from which the batches come at present; None before the pass has begun."""
        self._num_yielded = 0
        """Batches that the script has got from this pass. The name is torch's."""
        self._last_numbers: dict[str, int] = {}
        """The counts and seeds of the iterator that the pass has dropped at its end."""

    def __iter__(self) -> Self:
        return self

    def __len__(self) -> int:
        return len(self.loader)

    def __next__(self) -> Any:
        batch = self._take() if trains() else self._feed.next()
        self._num_yielded += 1
        return batch

    def _next_data(self) -> Any:
        """Replace torch's method, which would hand out a batch that the pass has not counted."""
        return self._take() if trains() else self._feed.next()

    @functools.cached_property
    def _feed(self) -> Feed:
        return Feed(self._take_for_thread)

    def _take_for_thread(self) -> tuple[Any, Loading | None]:
        batch = self._take()
        return batch, self.load_ahead()

    def load_ahead(self) -> Loading | None:
        """Prepare the loading of the next batch by another thread; return None if that is not safe, or of no use."""
        return None

    @functools.cached_property
    def _sampler_iter(self) -> Iterator[Any]:
        """Indices that a resuming script may read past. That skips nothing: the run knows which samples are trained."""
        sampler = self.loader._index_sampler
        return iter(getattr(sampler, "own", sampler))

    def _next_index(self) -> Any:
        return next(self._sampler_iter)

    def __getattr__(self, name: str) -> Any:
        is_initialized = "_last_numbers" in vars(self)  # `copy` asks an empty object for attributes
        if is_initialized and not name.startswith("__"):
            if name in _OF_LOADER:
                return getattr(self.loader, _OF_LOADER[name])
            # A method that begins another pass, or yields a batch, must not go past this object.
            if name not in ("_reset", "next", "send") and hasattr(self._batches, name):
                return getattr(self._batches, name)
            of_workers = _WHILE_WORKERS_IDLE if getattr(self.loader, "num_workers", 0) else {}
            if name in (known := {**_WHILE_IDLE, **of_workers, **self._last_numbers}):
                return known[name]
        raise AttributeError(f"the iterator that adpsgd-node gives a DataLoader has no attribute {name!r}")

    def _take(self) -> Any:
        """Return the next batch, or raise `StopIteration`."""
        assert self._batches is not None, "a subclass that begins the pass later overrides this method"
        return next(self._batches)

    def _drop_batches(self) -> None:
        """Drop torch's iterator, which ends its workers, and keep the numbers that a checkpoint may store."""
        attributes = getattr(self._batches, "__dict__", {})
        self._last_numbers |= {name: value for name, value in attributes.items() if isinstance(value, int)}
        self._batches = iter(())
