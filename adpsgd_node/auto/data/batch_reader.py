"""Serve the reads of the reader that `--batches` names; `batches` inserts the calls.

Every node reads the batch of each iteration, and the nodes share out the iterations (`SharedSteps`), as they do
without the option. The option saves the forward pass of a dry iteration: that gets a copy of the last real batch in
place of its own, so its calls are repeated.

A copy must not reach a real iteration, so a script that reads ahead gets none. Such a script has made more reads before
its first step than it makes in each later one.

This module must not import torch before the script has.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

from adpsgd_node.config import auto_options
from adpsgd_node.errors import ConfigError

if TYPE_CHECKING:
    from adpsgd_node.auto.pace.reader_copies import ReaderCopies
    from adpsgd_node.trainer.loop import Loop


class Readers:
    """Watches the reads of the script's readers."""

    def __init__(self) -> None:
        self.matched: set[str] = set()
        """The values of `--batches` for which the source has shown a read."""
        self._early_reads = 0
        """The reads with gradients enabled before the script has joined."""
        self._thread = threading.local()
        """Its attribute `reads` is true during a read: a reader may take its batches from another of the same name."""
        self._copies: ReaderCopies | None = None
        self._random: dict[str, Any] = {}
        """The states of the global generators during a read."""

    def joined(self, loop: Loop, *, has_loader: bool, is_first: bool = True) -> None:
        """Note that the script has joined the run. Raises `ConfigError` if `--batches` cannot work.

        has_loader: whether the script trains on a DataLoader.
        is_first: whether this is the script's first training. A later one need not read its batches in the same way.
        """
        if not (names := auto_options().batches) or (not is_first and (has_loader or not self._early_reads)):
            return
        from adpsgd_node.auto.pace.reader_copies import ReaderCopies
        from adpsgd_node.trainer.random_numbers.randomness import random_states, seeded
        from adpsgd_node.trainer.random_numbers.seeds import seed_of

        if has_loader:
            raise ConfigError("the nodes share this script's DataLoader by themselves: leave out --batches")
        if unknown := [name for name in names if name not in self.matched or not self._early_reads]:
            raise ConfigError(
                f"--batches {unknown[0]} names nothing from which the script has read a batch before its first step. "
                "Give the NAME in the training loop's `next(NAME)`, `NAME.next_batch()`, `NAME(...)` or "
                "`for batch in NAME`, as MODULE:NAME if that loop is in an installed package"
            )
        with seeded(seed_of(loop.host.run_id, "batches", loop.rank.index)):
            self._random = random_states(gpus=False)
        self._copies = ReaderCopies(loop, self._early_reads)

    def training_ended(self) -> None:
        """Count the further reads as those before the script's next training."""
        self._early_reads, self._copies, self._random = 0, None, {}

    def read(self, reader: object, fetch: Callable[[], Any], part: tuple[str, ...] = ()) -> Any:
        """Return a reader's next batch, or a copy in its place. Call this from the function that the script calls.

        fetch: returns that next batch.
        part: the texts among the script's arguments, such as "val".
        """
        is_evaluation = "torch" in sys.modules and not sys.modules["torch"].is_grad_enabled()
        if is_evaluation or getattr(self._thread, "reads", False):
            return fetch()
        self._thread.reads = True
        try:
            with self._same_random_numbers():
                batch = fetch()
        finally:
            self._thread.reads = False
        if self._copies is None:
            self._early_reads += 1
            return batch
        caller = sys._getframe(2)
        return self._copies.replace(batch, id(reader), (caller.f_code, caller.f_lineno, part))

    @contextlib.contextmanager
    def _same_random_numbers(self) -> Iterator[None]:
        """Give the reader the same random numbers on all nodes, so that it shuffles alike on all."""
        # Beside another thread, the step draws from the generators meanwhile.
        if not self._random or threading.current_thread() is not threading.main_thread():
            yield
            return
        from adpsgd_node.trainer.random_numbers.randomness import random_states, set_random_states

        own = random_states(gpus=False)
        set_random_states(self._random)
        try:
            yield
        finally:
            self._random = random_states(gpus=False)
            set_random_states(own)


READERS = Readers()


class _Each:
    """Stands for an iterable."""

    def __init__(self, batches: Iterable[Any]) -> None:
        self._batches = batches

    def __iter__(self) -> _Batches:
        batches = iter(self._batches)
        return batches if isinstance(batches, _Batches) else _Batches(batches)

    def __len__(self) -> int:
        return len(self._batches)  # type: ignore[arg-type]


class _Batches:
    """Stands for an iterator."""

    def __init__(self, batches: Iterator[Any]) -> None:
        self._batches = batches

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        return READERS.read(self._batches, self._batches.__next__)


def each(batches: Iterable[Any]) -> Iterable[Any]:
    """Stand for the iterable in `for batch in NAME`."""
    return _Each(batches)


def next_of(reader: Any, *default: Any) -> Any:
    """Stand for `next(NAME)`."""
    try:
        return READERS.read(reader, lambda: next(reader))
    except StopIteration:
        if not default:
            raise
        return default[0]


def calling(function: Callable[..., Any]) -> Callable[..., Any]:
    """Stand for the function in `NAME.next_batch(...)` or `NAME(...)`."""

    def call(*args: Any, **kwargs: Any) -> Any:
        if inspect.isgeneratorfunction(function):  # the call only makes the reader
            return iter(each(function(*args, **kwargs)))
        part = tuple(one for one in (*args, *kwargs.values()) if isinstance(one, str))
        return READERS.read(getattr(function, "__self__", function), lambda: function(*args, **kwargs), part)

    return call
