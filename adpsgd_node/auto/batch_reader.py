"""Give a script this node's part of the batches of the reader that `--batches` names; `batches` inserts the calls.

The batches are shared like the rows of a stream (`core/assignment/lanes.py`): every node reads all of them, and passes
over those of other nodes. Until the script has joined, and once the node has finished, it gets every batch.

This module must not import torch before the script has.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any

from adpsgd_node.config import auto_options
from adpsgd_node.errors import ConfigError
from adpsgd_node.recent import RecentDict

if TYPE_CHECKING:
    from adpsgd_node.trainer.data.stream_position import Cursor, Selection, SharedStreamPosition
    from adpsgd_node.trainer.loop import Loop
    from adpsgd_node.trainer.node import Node

MAX_READERS = 8
"""Most readers whose passes are remembered, as a script may make a new one for each epoch or evaluation."""
STEPS_AFTER_END = 8
"""Steps after the run's end for which `for batch in NAME` goes on, so that the script can reach its last step."""

_NOTHING: Any = object()


class RanDryError(StopIteration):
    """A shared reader has no further batch, although it may have had enough for one machine."""


class _Pass:
    """The reading of one reader from its beginning."""

    def __init__(self, reader: object) -> None:
        self.reader = reader
        """Kept, so that no other object gets its `id`."""
        self.rows = 0
        """Number of batches that were read, also those of other nodes."""
        self.trains = self.dry = False
        """`trains`: whether it was read with gradients enabled. Other readers are for evaluation, and stay whole."""
        self.cursor: Cursor | None = None
        self.selection: Selection | None = None


class Readers:
    """Shares the batches of the script's readers among the nodes."""

    def __init__(self) -> None:
        self.matched: set[str] = set()
        """The values of `--batches` for which the source has shown a read."""
        self._passes: RecentDict[object, _Pass] = RecentDict(MAX_READERS)
        self._was_read = False
        self._thread = threading.local()
        """Its attribute `reads` is true during a read: a reader may take its batches from another of the same name."""
        self._node: Node | None = None
        self._loop: Loop
        self._position: SharedStreamPosition
        self._finish: Callable[[], object]
        self._random: dict[str, Any] = {}
        """The states of the global generators during a read."""
        self._step = self._reads = 0
        """The script's step at the latest read, and the reads since its first step."""
        self._of_step: set[_Pass] = set()
        self._of_last_step: set[_Pass] = set()
        self._skip_to, self._skip_until = -1, 0.0
        """The position to which the run had trained when this node joined, or -1 until that is known; and the time at
        which the node gives up reading forward to it."""
        self._ended_at: int | None = None
        """The script's step at which the run was first seen to have ended."""

    def joined(self, node: Node, finish: Callable[[], object], *, has_loader: bool) -> None:
        """Begin to share, as the script has joined the run. Raises `ConfigError` if `--batches` cannot work.

        finish: finishes the node.
        has_loader: whether the script trains on a DataLoader.
        """
        if not (names := auto_options().batches):
            return
        from adpsgd_node.trainer.node import loop_of
        from adpsgd_node.trainer.randomness import random_states, seeded
        from adpsgd_node.trainer.seeds import seed_of

        loop = loop_of(node)
        if has_loader:
            raise ConfigError("the nodes share this script's DataLoader by themselves: leave out --batches")
        if unknown := [name for name in names if name not in self.matched or not self._was_read]:
            raise ConfigError(
                f"--batches {unknown[0]} names nothing from which the script has read a batch before its first step. "
                "Give the NAME in the training loop's `next(NAME)`, `NAME.next_batch()`, `NAME(...)` or "
                "`for batch in NAME`, as MODULE:NAME if that loop is in an installed package"
            )
        if loop.rank.count > 1:
            raise ConfigError(
                "a node with several ranks cannot share the batches of --batches: start a node for each GPU, by "
                "--per-gpu and without torchrun or --ranks"
            )
        with seeded(seed_of(node.run_id, "batches")):
            self._random = random_states(gpus=False)
        self._node, self._loop, self._position, self._finish = node, loop, loop.stream_position(), finish

    @property
    def steps(self) -> int:
        """The script's steps since it joined."""
        return 0 if self._node is None else self._loop.steps.tried

    @property
    def is_over(self) -> bool:
        """Whether the script has made `STEPS_AFTER_END` since the run ended."""
        if self._ended_at is None and self._node is not None and self._loop.run().ended:
            self._ended_at = self.steps
        return self._ended_at is not None and self.steps >= self._ended_at + STEPS_AFTER_END

    def pass_of(self, reader: object, part: object = ()) -> _Pass:
        """Return the pass that is under way over a reader, or over the part of it that arguments such as "val" name."""
        key = id(reader), part
        self._passes[key] = this = self._passes.get(key) or _Pass(reader)
        return this

    def rewind(self, reader: object) -> None:
        """Note that a reader begins again."""
        for this in self._passes.values():
            if this.reader is reader:
                this.rows, this.dry, this.selection = 0, False, None

    def read(self, this: _Pass, fetch: Callable[[], Any]) -> Any:
        """Return the next batch of this node; `fetch` returns the reader's next one."""
        if getattr(self._thread, "reads", False):
            return fetch()
        this.trains = this.trains or "torch" not in sys.modules or sys.modules["torch"].is_grad_enabled()
        self._was_read |= this.trains
        self._thread.reads = True
        try:
            if self._node is None or not this.trains or self._loop.steps.detached:
                batch = fetch()
                this.rows += 1
                return batch
            self._follow_steps(this)
            with self._same_random_numbers():
                return self._select(this, fetch)
        except StopIteration as end:
            if not this.trains or self._node is None:
                raise
            raise RanDryError(*end.args) from None
        finally:
            self._thread.reads = False

    def end_run(self) -> None:
        """End the run on all nodes and finish this one, as the data has run out."""
        from adpsgd_node.trainer.reporting.warning import warn

        assert self._node is not None, "only a shared reader runs dry"
        if not self._loop.steps.detached:
            if not (run := self._loop.run()).ended:
                part = f" at {run.progress / run.target:.0%} of its target" if run.target else ""
                warn(
                    f"the reader of --batches has no further batch, so the run ends{part}. Several nodes need more "
                    "batches than one machine: give the reader more data, or let it begin again at its end"
                )
                self._node.end_run()
            self._finish()

    def _select(self, this: _Pass, fetch: Callable[[], Any]) -> Any:
        """Read on to the next batch of this node, and return it."""
        if this.dry:  # some readers begin again after their end
            first = fetch()
            this.rows, this.dry, this.selection = 0, False, None
            fetch = _beginning_with(first, fetch)
        this.cursor = this.cursor or self._position.cursor()
        selection = this.selection = this.selection or this.cursor.begin(self._position)
        batch, is_first = _NOTHING, not this.rows
        while True:
            try:
                batch = fetch()
            except StopIteration:
                selection.end(this.rows)
                this.dry = True
                if is_first and batch is not _NOTHING:  # a script may divide by the length of a pass
                    return batch
                raise
            row, this.rows = this.rows, this.rows + 1
            if not self._is_trained(selection.first + row) and selection.takes(row, self._position.get()):
                return batch

    def _is_trained(self, position: int) -> bool:
        """Return whether the run had trained a batch when this node joined, and there is still time to pass over it."""
        if position < self._skip_to and time.monotonic() > self._skip_until:
            from adpsgd_node.trainer.reporting.warning import warn

            warn(
                f"the run has trained {self._skip_to} batches, but this node has had time to read only past the first "
                f"{position} of them. It goes on from there, and so trains on some batches a second time"
            )
            self._skip_to = 0
        return position < self._skip_to

    def _follow_steps(self, this: _Pass) -> None:
        """Note a read in the current step. The reads of a whole step show how far the run has read."""
        from adpsgd_node.trainer.data.stream_position import MAX_SKIP_S

        if self.steps != self._step:
            if self._skip_to < 0 and self._reads and self._step:
                others = self._loop.run().steps - self._loop.steps.made
                self._skip_to = others * self._reads // (self.steps - self._step)
                self._skip_until = time.monotonic() + MAX_SKIP_S
            self._step, self._reads, self._of_last_step, self._of_step = self.steps, 0, self._of_step, set()
        self._reads += 1
        self._of_step.add(this)
        if len({id(one.reader) for one in self._of_step & self._of_last_step}) > 1:
            raise ConfigError(
                "each step reads from two readers that --batches names, but the nodes can share only one. If their "
                "batches belong together, combine them, as in `reader = zip(inputs, labels)`. Else name only one"
            )

    @contextlib.contextmanager
    def _same_random_numbers(self) -> Iterator[None]:
        """Give the reader the same random numbers on all nodes, so that it shuffles alike on all."""
        from adpsgd_node.trainer.randomness import random_states, set_random_states

        if threading.current_thread() is not threading.main_thread():  # the step draws from the generators meanwhile
            yield
            return
        own = random_states(gpus=False)
        set_random_states(self._random)
        try:
            yield
        finally:
            self._random = random_states(gpus=False)
            set_random_states(own)


READERS = Readers()


def _beginning_with(first: Any, fetch: Callable[[], Any]) -> Callable[[], Any]:
    held = [first]
    return lambda: held.pop() if held else fetch()


class _Each:
    """This node's part of an iterable."""

    def __init__(self, batches: Iterable[Any]) -> None:
        self._batches = batches

    def __iter__(self) -> _Batches:
        batches = iter(self._batches)
        return batches if isinstance(batches, _Batches) else _Batches(batches)

    def __len__(self) -> int:
        return len(self._batches)  # type: ignore[arg-type]


class _Batches:
    """This node's part of an iterator."""

    def __init__(self, batches: Iterator[Any]) -> None:
        self._batches, self._pass = batches, READERS.pass_of(batches)
        self._has_yielded = False

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        if self._has_yielded and self._pass.trains and READERS.is_over:
            raise RanDryError
        self._has_yielded = True
        return READERS.read(self._pass, self._batches.__next__)


def each(batches: Iterable[Any]) -> Iterable[Any]:
    """Stand for the iterable in `for batch in NAME`."""
    return _Each(batches)


def next_of(reader: Any, *default: Any) -> Any:
    """Stand for `next(NAME)`."""
    if isinstance(reader, _Batches):
        return next(reader, *default)
    try:
        return READERS.read(READERS.pass_of(reader), lambda: next(reader))
    except StopIteration:
        if not default:
            raise
        return default[0]


def calling(function: Callable[..., Any]) -> Callable[..., Any]:
    """Stand for the function in `NAME.next_batch(...)` or `NAME(...)`."""

    def call(*given: Any, **named: Any) -> Any:
        if inspect.isgeneratorfunction(function):  # the call only makes the reader
            return iter(each(function(*given, **named)))
        part = tuple(one for one in (*given, *named.values()) if isinstance(one, str))
        this = READERS.pass_of(getattr(function, "__self__", function), part)
        return READERS.read(this, lambda: function(*given, **named))

    return call


def rewinding(reader: Any) -> Any:
    """Stand for the reader in `NAME.reset()`."""
    READERS.rewind(reader)
    return reader


class ReadingLoop:
    """Surrounds a loop of the script, and ends it without an error if it has made steps and its reader runs dry."""

    def __enter__(self) -> None:
        self._steps = READERS.steps

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> bool:
        if not has_run_dry(error) or READERS.steps == self._steps:
            return False
        from adpsgd_node.auto.loops.stack import Stack

        if len(Stack().loops) <= 1:  # else a loop over epochs may make a new reader
            READERS.end_run()
        return True


def has_run_dry(error: BaseException | None) -> bool:
    """Return whether an error is the end of a shared reader. In a generator, Python turns that into `RuntimeError`."""
    return isinstance(error, RanDryError) or (type(error) is RuntimeError and isinstance(error.__cause__, RanDryError))
