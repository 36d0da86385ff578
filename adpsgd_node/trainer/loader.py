"""Provide `node.loader` and `node.sampler`, which give a script's DataLoader this node's part of each epoch.

A *pass* is one iteration over a loader. In a training pass, `Drawing` chooses the batches, so that the nodes together
train on each sample once an epoch. Other passes, such as those without gradients, get all batches.

- `node.loader` (`assign_loader`) changes the script's own DataLoader in place. `AssignedLoader` keeps the state of that
  loader, `AssignedBatches` replaces its sampler, and `Batches` is the iterator of one pass.
- `node.sampler` (`NodeSampler`) is a sampler, for a DataLoader that the script creates with it.

A pass may have a *partner*: a pass over other data of the same size that the script reads along with it, as in
`zip(first, second)`. The second pass reuses the positions of the first, so that each step is counted once.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import threading
from collections.abc import Callable, Iterator, Sized
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, IterDataPipe, Sampler

from adpsgd_node.core.loop.passes import PassForm
from adpsgd_node.errors import ConfigError
from adpsgd_node.system.library_names import first_lacking
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.data.drawing import Drawing
from adpsgd_node.trainer.data.order import (
    MAX_WRAPPERS,
    Order,
    SamplerOrder,
    ShuffledOrder,
    layout_of,
    length_of,
    order_of,
    shown_epoch,
)
from adpsgd_node.trainer.data.pass_iterator import PassIterator
from adpsgd_node.trainer.data.prefetching import Loading
from adpsgd_node.trainer.data.rest_order import RestOrder
from adpsgd_node.trainer.data.shard import Shard, samples_in
from adpsgd_node.trainer.data.stream_position import RowCount
from adpsgd_node.trainer.data.whole_drawing import WholeDrawing
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.random_numbers.seeds import chosen_seed
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.search import callers

NO_BATCH: Any = object()
"""Stands for the batch of a pass that has none."""
_NOT_STARTED: Iterator[Any] = iter(())


def plain_loader(loader: Any) -> Any:
    """Return the torch DataLoader inside wrappers such as those of Accelerate, timm and webdataset, or `loader`."""
    for _ in range(MAX_WRAPPERS):
        attributes = getattr(loader, "__dict__", {})
        if type(loader).__module__.startswith("webdataset."):
            inner = next(iter(loader.pipeline), None)  # a WebLoader's first stage
        else:
            inner = next((attributes[name] for name in ("base_dataloader", "loader") if name in attributes), None)
        if inner is None:
            break
        loader = inner
    return loader


def index_sampler(loader: DataLoader[Any]) -> Any:
    """Return the script's own sampler from which a loader takes the indices of each batch."""
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    return sampler.own if isinstance(sampler, AssignedBatches) else sampler


@contextlib.contextmanager
def indexed_by(loader: DataLoader[Any], indices: Iterator[Any]) -> Iterator[None]:
    """Make a pass that begins in this block take its batches from `indices` instead of the loader's sampler."""
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    own = getattr(loader, name)
    _end_workers(loader)
    vars(loader)[name] = indices
    try:
        yield
    finally:
        vars(loader)[name] = own
        _end_workers(loader)


def _end_workers(loader: DataLoader[Any]) -> None:
    """End persistent workers, which keep the sampler or stream that they began with. Raises `ConfigError`."""
    if loader.persistent_workers and (lacking := first_lacking(loader, "_iterator")):
        raise ConfigError(f"adpsgd-node cannot share the data of a loader with persistent_workers=True: {lacking}")
    loader._iterator = None


def forget_position(loader: Any) -> None:
    """Make the next pass over torchdata's `StatefulDataLoader` begin at its first batch; leave other loaders unchanged.

    The run knows which samples are trained. A loader that went on from its own state would skip untrained ones.
    """
    if hasattr(loader, "next_iter_state"):
        if loader._initial_iter_for_state_dict:  # `state_dict` has begun a pass, which `__iter__` would continue
            loader.load_state_dict({})
        loader.next_iter_state = None


def assign_loader(loader: Any, loop: Loop, *, lenient: bool = False, size: int = 0) -> AssignedLoader | None:
    """Change a loader so that it yields this node's part of each epoch, and return its `AssignedLoader`.

    May be called again for the same loader. Returns None if the loader has a `NodeSampler`, which already does this.
    For an object that cannot be changed, such as a list, raises `ConfigError`, or returns None if `lenient` is set.
    For `size`, see `AssignedLoader`.
    """
    plain = plain_loader(loader)
    known = getattr(type(plain), "assigned_loader", None)
    if known is not None and known.loop is loop:
        return known  # type: ignore[no-any-return]
    if isinstance(getattr(plain, "sampler", None), NodeSampler):
        return None
    if type(loader).__name__ == "DataLoaderDispatcher" and loop.rank.count > 1:
        raise ConfigError("only rank 0 reads this loader: give Accelerate dispatch_batches=False")
    if not isinstance(plain, DataLoader):
        _warn_of_same(f"a {type(plain).__name__}", "use a torch.utils.data.DataLoader")
    elif isinstance(plain.dataset, IterDataPipe):  # the loader configures its pipes, and accepts no wrapper around them
        _warn_of_same("a DataPipe", "use an IterableDataset instead")
    try:
        override(plain, Patch.LOADER)
    except TypeError:
        if lenient:
            return None
        raise ConfigError(f"node.loader() was given a {type(plain).__name__}: pass a torch DataLoader") from None
    assigned = AssignedLoader(plain, loop, plain_type(plain).__iter__, size)
    override(
        plain,
        Patch.LOADER,
        __iter__=lambda _: Batches(assigned),
        assigned_loader=assigned,
        set_epoch=assigned.epoch_setter(),
    )
    return assigned


class AssignedLoader:
    """Begins the passes over one loader that `node.loader` has changed, and keeps the state that they share."""

    def __init__(self, loader: Any, loop: Loop, iterate: Callable[[Any], Iterator[Any]], size: int = 0) -> None:
        """size: the positions in an epoch of the run, if the loader has the training data at another length."""
        self.loader = loader
        self.loop = loop
        self.epoch = 0
        """The last argument of `set_epoch`."""
        self._iterate = iterate
        self._orders: dict[bool, Order] = {}
        self._size = size
        self._layout: tuple[object, ...] = ()
        """The result of `layout_of` for these orders."""
        self._shard: Shard | None = None
        self._reads_shard = False
        self._by_shape: bool | None = None
        """Whether the first dimension of a stream's batch counts its samples; None before the first batch."""
        self._batches: AssignedBatches | None = None
        """Takes the place of the loader's sampler; None if the loader's data has no indices."""
        if isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset):
            self._batches = AssignedBatches(index_sampler(loader), self)
            name = "sampler" if loader.batch_sampler is None else "batch_sampler"
            object.__setattr__(loader, name, self._batches)  # DataLoader's own `__setattr__` forbids this
            _end_workers(loader)
        loop.data.add_data(0 if self._batches is None else self.order().size)
        loop.data.changed_loaders.add(self)

    def release(self) -> None:
        """Give the loader its own sampler and class back, for the script's next training."""
        loader = self.loader
        if self._batches is not None:
            object.__setattr__(
                loader, "sampler" if loader.batch_sampler is None else "batch_sampler", self._batches.own
            )
        if isinstance(loader, DataLoader):
            _end_workers(loader)
        give_back_type(loader)

    def __reduce__(self) -> Any:
        return type(None), ()  # a copy of the loader is an ordinary loader, which is not tied to the run

    @functools.cached_property
    def has_indices(self) -> bool:
        """Whether the loader reads a data set by indices, rather than a stream."""
        return self._batches is not None

    def order(self, *, partner: bool = False) -> Order:
        """Return the order of the loader's batches.

        partner: return the order for a pass that goes along with a pass over other data, as in `zip`.
        """
        if partner not in self._orders:
            run = self.loop.data.order_name(partner=partner and self.loader.generator is None)
            sampler, loop = index_sampler(self.loader), self.loop
            self._orders[partner] = order_of(self.loader, sampler, run, loop.rank, loop.host.order_seed, self._size)
            self._layout = layout_of(self.loader, sampler)
        return self._orders[partner]

    def follow_changes(self) -> None:
        """Update the orders to the loader's present data, sampler and batch size. Call it before each pass."""
        passes, order = self.loop.passes, self.order()
        follows_training_pass = passes.current is not None and passes.current.closed
        if not (follows_training_pass and torch.is_grad_enabled()) or isinstance(order, RestOrder):
            return
        if (layout := layout_of(self.loader, index_sampler(self.loader))) == self._layout:
            for one in self._orders.values():
                one.forget()
        elif passes.is_training_data(order.size):
            self._size, self._layout = order.size, layout
            # A sampler with state goes on where it is. `order` creates the other orders again.
            listed = {key: one for key, one in self._orders.items() if isinstance(one, SamplerOrder)}
            self._orders = {key: one.resized(passes.epoch + 1) for key, one in listed.items()}

    def stand_for_epoch(self, size: int) -> None:
        """Make the first pass, which has only the rest of an epoch, a part of a whole epoch of `size` samples."""
        rest = self.order()
        batch = (self.loader.batch_size or 0) * self.loop.rank.count
        self._orders[False] = RestOrder(rest, size, batch or rest.batch)

    def shown_epoch(self) -> int:
        """Return the epoch that the script has given the loader or its sampler."""
        return max(self.epoch, shown_epoch(index_sampler(self.loader)))

    def epoch_setter(self) -> Callable[[Any, int], None]:
        """Return a `set_epoch` method for the loader. It notes the epoch, and calls the loader's own method, if any."""
        own = getattr(plain_type(self.loader), "set_epoch", lambda *_: None)

        def set_epoch(loader: Any, epoch: int) -> None:
            self.epoch = epoch
            own(loader, epoch)

        return set_epoch

    def begin(self) -> Drawing | None:
        """Begin a pass; return None if the run does not draw its batches, so that the loader yields all of its own."""
        if self._batches is None:
            return self.loop.data.begin(None, PassForm())
        if not isinstance(self.order(), RestOrder):
            self.loop.data.compare_data(self.loader.dataset, self.loader)
        elif self.loop.passes.trained:
            self._orders.clear()
        prefetch = self.loader.num_workers * (self.loader.prefetch_factor or 0)
        form = PassForm(data=self.loader.dataset, prefetch=prefetch)
        drawing = self.loop.data.begin(order := self.order(), form, self.shown_epoch())
        if isinstance(drawing, WholeDrawing) and not order.endless:
            drawing.length = (
                max(order.length, length_of(self.loader) or 0) if self.loop.rank.count > 1 else order.length
            )
            if self.loop.driver.by_framework and not self.loop.passes.trained:
                drawing.first = self.loop.driver.position() % order.size // order.batch
        return drawing

    def batches(self, drawing: Drawing | None, first: int = 0, *, partner: bool = False) -> Iterator[Any]:
        """Start the loader's original iterator, and return it.

        It yields the batches of `drawing` from number `first` on, and ends when no further batch can be drawn at the
        moment. If `drawing` is None, it yields the loader's own batches. For `partner`, see `order`.
        """
        if not isinstance(self.loader, DataLoader):
            return self._iterate(self.loader)

        def call(function: Callable[[], Any], yielded: int) -> Any:
            with contextlib.ExitStack() as changed:
                if self._batches is not None:
                    own = self._batches.own
                    self._batches.source = lambda: (
                        drawing.indices(self.order(partner=partner), first + yielded) if drawing else iter(own)
                    )
                    changed.callback(setattr, self._batches, "source", None)
                if not yielded or self._batches is None:
                    self._prepare(changed, drawing)
                return function()

        batches: Iterator[Any] = call(functools.partial(self._iterate, self.loader), 0)
        is_of_torch = type(batches).__module__.startswith(("torch.", "torchdata."))
        return batches if is_of_torch else _OwnIterator(batches, call)

    def _prepare(self, changed: contextlib.ExitStack, drawing: Drawing | None) -> None:
        """Give the loader this node's part of a stream, or seeds for its workers, while it begins a pass.

        changed: restores the loader's attributes when it is closed.
        """
        loader, replaced = self.loader, {}
        stream = self._batches is None and not isinstance(loader.dataset, IterDataPipe | Shard)
        is_divided = drawing is not None and not (drawing.this.after_end or isinstance(drawing, WholeDrawing))
        reads_shard = stream and is_divided
        if drawing is not None and self._batches is not None:
            forget_position(loader)
        if reads_shard:
            self._shard = self._shard or self.loop.data.shard(loader.dataset, loader.batch_size)
            replaced["dataset"] = self._shard
        elif drawing is not None and self._batches is not None and loader.num_workers:
            # torch draws the workers' seed from the generator, on the default device.
            device = loader.generator.device if loader.generator else torch.get_default_device()
            replaced["generator"] = _worker_generator(device, self.loop.new_seed())  # type: ignore[assignment]
            if hasattr(loader, "in_order"):  # batches are counted in the order in which they were drawn
                replaced["in_order"] = True  # type: ignore[assignment]
        if reads_shard != self._reads_shard:
            self._reads_shard = reads_shard
            _end_workers(loader)
        for name, value in replaced.items():
            changed.callback(object.__setattr__, loader, name, getattr(loader, name))
            object.__setattr__(loader, name, value)

    def row_count(self) -> RowCount | None:
        """Return what has been read of the loader's stream; None if no pass over it has been shared."""
        return None if self._shard is None else self._shard.row_count()

    def samples_in(self, batch: Any) -> int:
        """Return the number of samples in a batch of a stream, multiplied by the number of ranks.

        The batch's first dimension is used, unless it differed from the loader's `batch_size` in the first batch. In
        that case, every batch counts as `batch_size` samples.
        """
        usual = getattr(self.loader, "batch_size", None) or 1
        samples = samples_in(batch) or usual
        if self._by_shape is None:
            self._by_shape = usual in (1, samples)
        return (samples if self._by_shape else usual) * self.loop.rank.count


class _OwnIterator:
    """Wraps the iterator of a subclass of DataLoader, which may ask torch for its batches at any `next`.

    A generator, like the `__iter__` of ms-swift's loader, reaches `super().__iter__()` only for its first batch.
    """

    def __init__(self, batches: Iterator[Any], call: Callable[[Callable[[], Any], int], Any]) -> None:
        """call: calls a function while the loader is set up to continue the pass after so many batches."""
        self._own = batches
        self._call = call
        self._yielded = 0

    def __iter__(self) -> _OwnIterator:
        return self

    def __next__(self) -> Any:
        batch = self._call(self._own.__next__, self._yielded)
        self._yielded += 1
        return batch

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own, name)


class AssignedBatches:
    """Takes the place of a loader's batch sampler, and yields the indices of the batches that the run draws.

    It also works if it is passed on to a new loader, such as the one that `accelerator.prepare` creates.
    The script reads and writes the attributes of its own sampler through this object.
    """

    own: Any
    """The script's own sampler."""
    source: Callable[[], Iterator[Any]] | None
    """Returns the indices of the pass that the changed loader is beginning; None at all other times."""
    _assigned: AssignedLoader

    def __init__(self, own: Any, assigned: AssignedLoader) -> None:
        vars(self).update(own=own, source=None, _assigned=assigned)

    def set_epoch(self, epoch: int) -> None:
        self._assigned.epoch = epoch
        getattr(self.own, "set_epoch", lambda _: None)(epoch)

    def __iter__(self) -> Iterator[Any]:
        return self._for_another_loader() if self.source is None else self.source()

    def _for_another_loader(self) -> Iterator[Any]:
        """Yield the indices of a pass for a loader that has taken over this sampler, but was not changed itself."""
        assigned, reading = self._assigned, callers()
        assigned.follow_changes()
        copies, form = shard_of(reading) or 1, PassForm(data=assigned.loader.dataset, prefetch=prefetch_of(reading))
        # The loader's iterator is among the callers. In a reference cycle, its workers would outlive a `break`.
        reading.clear()
        assigned.loop.data.compare_data(assigned.loader.dataset, assigned.loader)
        for batch in assigned.loop.data.batches(assigned.order, form, assigned.shown_epoch()):
            yield from [(batch * self.own.batch_size)[: self.own.batch_size]] * copies if copies > 1 else [batch]

    def __len__(self) -> int:
        return len(self.own)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.own, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in vars(self):
            vars(self)[name] = value
        else:
            setattr(self.own, name, value)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _same, (self.own,)  # a copy of the loader gets the script's own sampler


class Batches(PassIterator):
    """The iterator of one pass. The pass begins with its first batch, as frameworks create iterators in advance."""

    def __init__(self, assigned: AssignedLoader) -> None:
        super().__init__(assigned.loader)
        self._assigned = assigned
        self._drawing: Drawing | None = None
        """Draws the batches of this pass; None if the loader yields its own batches, or follows a partner's pass."""
        self._has_partner = False
        self._loading: Loading | None = None
        """The next batch, if a prefetching thread may load it."""

    def adopt(self, handed: int, *, holds_none: bool = False) -> None:
        """Continue a first pass of which the script took `handed` batches before it joined, as under `--auto`.

        holds_none: whether no wrapper has read ahead, so that the script trains on the last of these batches.
        """
        loop = self._assigned.loop
        has_own_model = not (loop.has_donor or loop.run().progress)
        self._begin()
        assert self._drawing is not None, "the script trains on it"
        if not self._assigned.has_indices and self._drawing.starts_run:
            assert self._batches is not None, "the pass has begun"
            # The stream has begun again, and these are the batches that the script has had.
            for batch in itertools.islice(self._batches, handed):
                self._drawing.take(self._assigned.samples_in(batch))
        if holds_none and handed > 1 and self._assigned.has_indices and not self._drawing.this.batches:
            loop.passes.pass_over(self._drawing.this, handed - 1)
        is_at_checkpoint = loop.restored.is_at_save or (has_own_model and loop.passes.first_epoch > 0)
        self._drawing.adopt(handed - self._drawing.this.taken, stand_in=is_at_checkpoint)

    def go_along(self, other: Batches, handed: int) -> None:
        """Continue a pass that the script reads along with the adopted pass `other`, as in `zip`.

        handed: the number of batches that the script took from this loader before it joined.
        """
        assert other._drawing is not None
        drawn = sum(
            other._drawing.draw(number) is not None
            for number in range(handed)
            if number <= len(other._drawing.this.batches)
        )
        self._batches = self._assigned.batches(other._drawing, drawn, partner=True)
        self._has_partner = True

    def _begin(self) -> None:
        assigned = self._assigned
        if assigned.has_indices:
            assigned.follow_changes()
        partner = (
            assigned.loop.data.partner(assigned.order(), assigned.loader.dataset) if assigned.has_indices else None
        )
        self._drawing = None if partner else assigned.begin()
        self._has_partner = partner is not None
        draws = self._drawing is not None and assigned.has_indices  # its workers start once the first batch is drawn
        self._batches = _NOT_STARTED if draws else assigned.batches(partner or self._drawing, partner=self._has_partner)

    def __reduce__(self) -> Any:
        return iter, ((),)  # a worker process may get a whole Trainer with its iterators, but never reads them

    def load_ahead(self) -> Loading | None:
        if self._loading is not None:  # the latest batch was a copy
            return self._loading
        if ITERATIONS.watcher is not None:  # a check must see what loading a batch changes
            return None
        # Workers, a subclass's own iterator and a partner draw batches in `next`, as only the training thread may.
        is_of_torch = type(self._batches).__module__.startswith("torch.")
        if self._batches is None or not is_of_torch or self.loader.num_workers or self._has_partner:
            return None
        if self._drawing is not None and self._assigned.has_indices and not self._drawing.prepare_next():
            return None
        self._loading = Loading(self._batches)
        return self._loading

    def _take(self) -> Any:
        if self._batches is None:
            self._begin()
        if (drawing := self._drawing) is None:
            return next(self._loaded_batches())
        loop = self._assigned.loop
        if loop.data.goes_on(drawing):
            if (batch := self._load(drawing)) is not NO_BATCH:
                return batch
            if not self._is_read_ahead:
                loop.passes.exhaust(drawing.this)
        raise self._ended()

    @property
    def _is_read_ahead(self) -> bool:
        """Whether a Trainer counts this pass's batches only at their iterations, and so must end the pass itself."""
        return isinstance(self._drawing, WholeDrawing) and self._assigned.loop.driver.by_framework

    def _loaded_batches(self) -> Any:
        """Return what yields the next batch: the loader's iterator, or a loading that another thread has begun."""
        loading, self._loading = self._loading, None
        return self._batches if loading is None else loading

    def _load(self, drawing: Drawing) -> Any:
        """Load and take the batch for which the pass `goes_on`; return `NO_BATCH` if a stream has ended."""
        assigned, loop = self._assigned, self._assigned.loop
        loop.check.reader = threading.get_ident()
        if isinstance(drawing, WholeDrawing):
            if self._batches is _NOT_STARTED:
                self._batches = assigned.batches(drawing)
            return next(self._loaded_batches(), NO_BATCH)
        if ITERATIONS.watcher is not None and self._loading is None:
            return ITERATIONS.watcher.load(self.loader, functools.partial(self._load_assigned, drawing))
        return self._load_assigned(drawing)

    def _load_assigned(self, drawing: Drawing) -> Any:
        assigned, loop = self._assigned, self._assigned.loop
        try:
            batch = next(self._loaded_batches(), NO_BATCH)
            if batch is NO_BATCH and assigned.has_indices:
                # The loader's iterator has not started yet, or has ended because no samples were assigned when it
                # wanted the next batch. There is a batch by now, so start a new iterator.
                self._batches = assigned.batches(drawing, drawing.this.taken)
                batch = next(self._batches)
            elif batch is NO_BATCH and drawing.this.trains and loop.driver.reads_stream_again():
                self._batches = assigned.batches(drawing)
                batch = next(self._batches, NO_BATCH)
        except Exception:
            drawing.take()  # the loader goes on with the next batch if the script catches this
            raise
        if batch is not NO_BATCH:
            drawing.take(0 if assigned.has_indices else assigned.samples_in(batch))
        return batch

    def _ended(self) -> StopIteration:
        """Note the end of the pass, and return the exception that tells the script."""
        self._drop_batches()
        if (listener := self._assigned.loop.listener) is not None:
            listener.pass_ended()
        return StopIteration()

    def __del__(self) -> None:
        if self._drawing is not None and not self._is_read_ahead:
            self._assigned.loop.passes.leave(self._drawing.this)


class _WorkerGenerator(torch.Generator):
    """The generator from which a loader draws its workers' seed.

    A worker that starts by forkserver or spawn may get the loader, for example as part of a Lightning module. torch
    pickles a generator's state as a temporary tensor, whose shared memory is closed before the worker has opened it.
    """

    def __reduce__(self) -> Any:
        return _worker_generator, (self.device, self.initial_seed())


def _worker_generator(device: torch.device, seed: int) -> torch.Generator:
    return _WorkerGenerator(device).manual_seed(seed)


def _same(thing: Any) -> Any:
    return thing


def _warn_of_same(what: str, advice: str) -> None:
    warn(f"data from {what} is not divided among the nodes, so all nodes train on the same batches: {advice}")


class NodeSampler(Sampler[int]):
    """Yields this node's samples; for `DataLoader(data, sampler=node.sampler(data))`."""

    def __init__(self, data: Sized, loop: Loop, *, whole: bool = False, batch_size: int | None = None) -> None:
        """Create a sampler for `data`. Raises `ConfigError` if the data set is empty.

        whole: give each pass as many samples as `data` has, instead of this node's part of an epoch.
        batch_size: the size of the loader's batches, if it is not torch's `BatchSampler` that forms them.
        """
        if len(data) < 1:
            raise ConfigError("the data set is empty: pass node.sampler() a data set with at least one sample")
        self.epoch = 0
        """The last argument of `set_epoch`."""
        self._data = data
        self._loop = loop
        self._whole = whole
        self._batch_size = batch_size
        self._orders: dict[tuple[int, bool, bool], Order] = {}
        loop.data.add_data(len(data))

    def set_epoch(self, epoch: int) -> None:
        """Note the script's epoch, which shows where it has resumed. Epochs are shuffled even without this call."""
        self.epoch = epoch

    def __len__(self) -> int:
        """Return the samples that this rank would get in an epoch if the script trained on one machine."""
        return -(-len(self._data) // (1 if shard_of(callers()) else self._loop.rank.count))

    def __iter__(self) -> Iterator[int]:
        reading = callers()
        # A sampler is not told the batch size or its loader, so both are taken from the objects on the call stack.
        batches = next((one for one in reading[:1] if isinstance(one, BatchSampler)), None)
        size = batches.batch_size if batches else self._batch_size or self._loop.rank_batch_size
        drops, copies = batches is not None and batches.drop_last, shard_of(reading) or 1

        def order(*, partner: bool = False) -> Order:
            if (key := (size, drops, partner)) not in self._orders:
                run, seed = self._loop.data.order_name(partner=partner), self._loop.host.order_seed(chosen_seed)
                self._orders[key] = ShuffledOrder(
                    len(self._data), size, run, self._loop.rank, drop_last=drops, seed=seed
                )
            return self._orders[key]

        form = PassForm(
            data=self._data, whole=self._whole, read_by_script=batches is None, prefetch=prefetch_of(reading)
        )
        loader = next((one for one in reading if isinstance(one, DataLoader)), None)
        if loader is not None or not form.prefetch:  # a data set for workers must not be read in this process
            self._loop.data.compare_data(self._data if loader is None else loader.dataset, loader)
        del loader
        # The loader's iterator is among the callers. In a reference cycle, its workers would outlive a `break`.
        reading.clear()
        for batch in self._loop.data.batches(order, form, self.epoch, jumps=self._whole or None):
            yield from (batch * size)[:size] * copies if copies > 1 else batch

    def state_dict(self) -> dict[str, int]:
        """Return an empty state, for loaders that save their samplers: the run knows which samples are trained."""
        return {}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Accept what `state_dict` has returned."""


def shard_of(reading: list[Any]) -> int:
    """Return among how many ranks Accelerate divides the batches of a sampler; 0 if it does not divide them.

    Of n ranks, Accelerate gives each rank every n-th batch. Our samplers already yield only this rank's batches, so
    they must yield each batch n times.

    reading: the objects on the call stack that read the sampler, from `callers`.
    """
    shard = next((one for one in reading if type(one).__name__ == "BatchSamplerShard"), None)
    if shard is not None and shard.split_batches:
        raise ConfigError(
            "Accelerate's split_batches=True cannot split the batches of a node again: use a loader without "
            "node.sampler, and write loader = node.loader(accelerator.prepare(loader))"
        )
    return 0 if shard is None else int(shard.num_processes)


def prefetch_of(reading: list[Any]) -> int:
    """Return how many batches the workers of a loader draw ahead. For `reading`, see `shard_of`."""
    iterator = next((one for one in reading if isinstance(one, torch.utils.data.dataloader._BaseDataLoaderIter)), None)
    return int(getattr(iterator, "_num_workers", 0) * (getattr(iterator, "_prefetch_factor", 0) or 0))
