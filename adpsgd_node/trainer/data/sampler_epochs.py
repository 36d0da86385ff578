"""List the batches that a script's own sampler yields in any epoch, with the same result on each node.

Nodes share the batches of an epoch, and a node may join in any epoch. So an epoch's batches must not depend on the
node's random state, or on the epochs that the node has seen. `SamplerEpochs` ensures this with seeded copies of the
sampler.

`group_length` finds out from such a list whether the sampler repeats its batches, as GRPO's sampler does for the steps
that share one generation. A batch and its repeats must be trained on the same node.
"""

from __future__ import annotations

import copy
import functools
import itertools
import random
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence, Sized
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset

from adpsgd_node.trainer.data.ordered_indices import ordered_items
from adpsgd_node.trainer.random_numbers.randomness import random_states, seeded, set_random_states
from adpsgd_node.trainer.random_numbers.seeds import seed_of

MAX_LISTED = 1 << 24
"""A sampler counts as endless if it yields more samples than this, and more than 64 times as many as its data set has.
A sampler without a length counts as endless if it goes on after as many samples as the data set has."""
MAX_EXCESS = 4
"""A sampler with a length counts as endless if it yields more than so many times its length, and its data set. Some
samplers only estimate their length, or leave their repetitions of a sample out of it."""
KEPT_EPOCHS = 3
"""Number of the latest epochs that a sampler with state can yield again without going through all earlier ones."""
_EPOCHS = "_adpsgd_epochs"
"""Attribute in which such a sampler keeps its `SamplerEpochs`."""
MAX_WRAPPERS = 8
"""Most nested wrappers around a loader or sampler."""
DIGESTED_BATCHES = 64
"""Number of batches at the beginning of an epoch by which two orders are compared."""
EPOCH_NAMES = ("epoch", "_epoch")
"""Attributes in which samplers keep the argument of `set_epoch`."""

_INNER = ("batch_sampler", "sampler", "_endless")
"""Attributes in which a sampler keeps the sampler that it wraps."""

_Rest = tuple[list[Any], Iterator[Any]]
"""What an endless sampler has left after an epoch: the batches that were read ahead, and its iterator."""

MAX_PERIOD = 256
"""Most batches between a batch and its repetition."""


class SamplerEpochs:
    """The epochs of one sampler. The script's own sampler object is not iterated, unless it cannot be copied.

    Most samplers yield any epoch once their generators are seeded for that epoch and `set_epoch` is called, so a fresh
    copy lists each epoch. Other samplers carry state from one epoch to the next, such as a counter in `__iter__`, or
    never end. One copy of such a sampler goes through all epochs *in turn*, as it would on one machine.
    """

    def __init__(self, sampler: Any, data: Any, name: str, *, in_turn: bool = True) -> None:
        """List epoch 0, and find out whether the sampler carries state between epochs.

        name: the text from which the seeds of all epochs follow.
        in_turn: if False, every epoch is listed by a fresh copy of the sampler, as in a run without a seed.
        """
        self._sampler = sampler
        self._data = data
        self._name = name
        self.endless = False
        """Whether the sampler never ends. Its epochs then have as many samples as the data set."""
        used = copy_of(sampler, data)
        before = _attributes(used)
        self.first, rest = self._list(sampler if used is None else used, 0)
        """The batches of epoch 0."""
        self.is_consumed = in_turn and used is None and self.endless
        """Whether the script's own sampler is read, once, as it is endless and cannot be copied."""
        self._rest, self._kept = rest if self.is_consumed else None, {0: self.first}
        self.in_turn = in_turn and used is not None and not is_of_torch(sampler) and self._carries_state(used)
        """Whether one copy of the sampler lists all epochs, one after the other."""
        self._state = {key for key, value in _attributes(used).items() if before.get(key) is not value}
        """The attributes that the sampler changes itself while it is iterated, by depth and name."""
        self._copies = {0: (copy_of(sampler, data), _attributes(sampler))} if self.in_turn else {}
        """Copies of such a sampler from before epoch 0 and the latest epochs, with the script's attributes by then."""
        self._can_list_again = used is not None and not self.endless
        self._first_is_current = True
        self._turns: Iterator[tuple[int, Sequence[Any]]] = iter(())
        self._next_turn = 0

    def forget(self) -> bool:
        """Drop the listed epochs, as the script may have changed its sampler or data; return whether that is possible.

        It is not if the sampler never ends, or cannot be copied: each further list would advance its state.
        """
        if self._can_list_again:
            self._first_is_current, self._next_turn = False, 0
        return self._can_list_again

    def batches(self, epoch: int) -> Sequence[Any]:
        """Return the batches of an epoch."""
        if epoch == 0 and self._first_is_current:
            return self.first
        if self.is_consumed:
            for later in range(max(self._kept) + 1, epoch + 1):
                self._kept[later], self._rest = self._list(self._sampler, later, self._rest)
                self._kept.pop(later - KEPT_EPOCHS, None)
            return self._kept[max(epoch, min(self._kept))]  # the sampler cannot go back
        if not self.in_turn:
            fresh = copy_of(self._sampler, self._data)
            return self._list(self._sampler if fresh is None else fresh, epoch)[0]
        # The copy cannot go back, so for an earlier epoch a new copy begins at that epoch, or before.
        if not 0 < self._next_turn <= epoch:
            first = max(number for number in self._copies if number <= epoch)
            self._turns = enumerate(self._all_in_turn(first), first)
        self._next_turn = epoch + 1
        return next(batches for number, batches in self._turns if number == epoch)

    def replay(self) -> Iterator[Any]:
        """Yield the batches of a consumed sampler from its beginning."""
        for epoch in itertools.count():
            yield from self.batches(epoch)
            if self._rest is None:
                return

    def _carries_state(self, used: Any) -> bool:
        """Return whether the copy `used`, which has yielded epoch 0, yields other batches when asked for it again."""
        if self.endless:
            return True
        seed = seed_of(self._name, "sampler", 0)
        with seeded(seed):
            _reseed(used, seed, 0)
            return digest_of(used) != digest_of(self.first)

    def _all_in_turn(self, first: int) -> Iterator[Sequence[Any]]:
        """Yield the batches of each epoch from one copy of the sampler, beginning with the epoch `first`."""
        start, known = self._copies[first]
        sampler, rest = copy_of(start, self._data), None
        for epoch in itertools.count(first):
            # The copy also gets what the script has assigned to its sampler meanwhile, as for a curriculum.
            parts, present = list(nested(sampler)), _attributes(self._sampler)
            for (depth, name), value in present.items():
                if value is not known.get((depth, name)) and (depth, name) not in self._state and depth < len(parts):
                    fresh = copy_of(value, self._data)
                    vars(parts[depth])[name] = value if fresh is None else fresh
            known = present
            batches, rest = self._list(sampler, epoch, rest)
            if rest is None and (after := copy_of(sampler, self._data)) is not None:
                kept = (0, *range(epoch - KEPT_EPOCHS, epoch + 1))
                self._copies = {number: self._copies[number] for number in kept if number in self._copies}
                self._copies[epoch + 1] = after, known
            yield batches

    def _list(self, sampler: Any, epoch: int, rest: _Rest | None = None) -> tuple[Sequence[Any], _Rest | None]:
        """Return the batches of an epoch, and what the sampler has left, which is None if the sampler has ended.

        rest: what an endless sampler had left after the previous epoch. This epoch continues from there.
        """
        seed = seed_of(self._name, "sampler", epoch)
        size, length = length_of(self._data) or MAX_LISTED, length_of(sampler)
        most = max(MAX_LISTED, 64 * size)
        if length is not None and length * _batch_size(sampler) <= most and (ordered := ordered_items(sampler)):
            return ordered, None
        with seeded(seed):
            if rest is None:
                _reseed(sampler, seed, epoch)
                rest = [], iter(sampler)
            stated = None if length is None else length * _batch_size(sampler)
            if stated is not None and stated <= most and not self.endless:
                read, has_ended = _read_beyond(rest[1], length or 0, length_of(self._data) or 0)
                if has_ended or epoch:
                    return read, None
                rest = read, rest[1]
            size = min(size, stated) if stated and size == MAX_LISTED else size
            ahead, batches = iter(rest[0]), list[Any]()
            for batch in itertools.chain(ahead, rest[1]):
                if size <= 0:
                    self.endless = True
                    return batches, ([batch, *ahead], rest[1])
                size -= len(items_of(batch))
                batches.append(batch)
        return batches, None


def epochs_of(sampler: Any, data: Any, name: str, *, in_turn: bool = True) -> SamplerEpochs:
    """Return the `SamplerEpochs` of a sampler. A consumed sampler has only one, as a second would begin further on.

    That object must also stay alive. mmengine's `InfiniteSampler` yields from a generator that it keeps, and Python
    would close that generator together with the iterator that has read it.
    """
    fields = getattr(sampler, "__dict__", {})
    epochs = fields.get(_EPOCHS) or SamplerEpochs(sampler, data, name, in_turn=in_turn)
    if epochs.is_consumed:
        fields[_EPOCHS] = epochs
    return epochs


def unconsumed(sampler: Any) -> Any:
    """Return a sampler, or an iterator that stands for it if listing its epochs has consumed it."""
    epochs = getattr(sampler, "__dict__", {}).get(_EPOCHS)
    return sampler if epochs is None else epochs.replay()


def _batch_size(sampler: Any) -> int:
    return getattr(sampler, "batch_size", None) or 1


def _read_beyond(batches: Iterator[Any], length: int, size: int) -> tuple[list[Any], bool]:
    """Read up to `MAX_EXCESS` times `length` batches and `size` samples; return them, and whether they were all."""
    read = list(itertools.islice(batches, MAX_EXCESS * length))
    missing = None
    for batch in batches:
        if missing is None:
            missing = MAX_EXCESS * size - sum(len(items_of(one)) for one in read)
        read.append(batch)
        if (missing := missing - max(1, len(items_of(batch)))) < 0:
            return read, False
    return read, True


def exceeds(sampler: Any, data: Any, length: int) -> bool:
    """Return whether a sampler goes on far beyond `length` batches. The script's random state is unchanged."""
    if (fresh := copy_of(sampler, data)) is None:
        return length_of(sampler) is None
    with seeded(0):
        return not _read_beyond(iter(fresh), length, 0)[1]


class CutSampler:
    """Yields the next `length` batches of an endless sampler in each pass. Other attributes are that sampler's."""

    def __init__(self, endless: Any, length: int, data: Any) -> None:
        self._endless, self._length = endless, length
        self._rest: Iterator[Any] | None = None
        inner = [one for one in getattr(endless, "__dict__", {}).values() if one is not data]
        inner = [one for one in inner if isinstance(one, Iterable) and length_of(one) == length]
        self.repeated = next((one for one in inner if own_digest(one, data) == own_digest(self, data)), None)
        """The sampler inside the endless one that yields the same epoch; None if there is none."""

    def __iter__(self) -> Iterator[Any]:
        if vars(self).get("repeated") is not None:  # a pass that was left early must not shift the next one
            yield from self.repeated or ()
            return
        if self._rest is None:
            self._rest = iter(self._endless)
        yield from itertools.islice(self._rest, self._length)

    def __len__(self) -> int:
        return self._length

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_rest": None}  # a copy begins with the first epoch

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # an attribute of this class, not set yet while a copy is made
            raise AttributeError(name)
        return getattr(self._endless, name)


def own_digest(sampler: Any, data: Any) -> int:
    """Return a digest of the batches with which a sampler would begin on one machine; 0 if it cannot be copied.

    The digest changes with the script's seed, whichever generator the sampler uses. The script's random state is
    unchanged.
    """
    before, fresh = random_states(gpus=False), copy_of(sampler, data)
    try:
        return 0 if fresh is None else digest_of(fresh)
    finally:
        set_random_states(before)


def digest_of(batches: Iterable[Any]) -> int:
    """Return a digest of the first batches."""
    return seed_of(*(key_of(batch) for batch in itertools.islice(batches, DIGESTED_BATCHES)))


def key_of(batch: Any) -> str:
    """Return a text that is equal for batches with the same indices."""
    return ",".join(map(text_of, items_of(batch)))


def copy_of(sampler: Any, data: Any) -> Any:
    """Return a deep copy of a sampler that shares the data sets with the original.

    Returns None if the sampler cannot be copied, for example because it holds a file or a lock.
    """
    values = [value for part in nested(sampler) for value in getattr(part, "__dict__", {}).values()]
    shared = {id(value): value for value in (data, *values) if value is data or isinstance(value, Dataset)}
    try:
        return copy.deepcopy(sampler, shared)
    except (TypeError, copy.Error):
        return None


def _attributes(sampler: Any) -> dict[tuple[int, str], Any]:
    """Return the attributes of a sampler and of those inside it, by depth and name."""
    parts = enumerate(nested(sampler))
    return {(depth, name): value for depth, part in parts for name, value in getattr(part, "__dict__", {}).items()}


def _reseed(sampler: Any, seed: int, epoch: int) -> None:
    """Prepare a sampler for an epoch, so that its order does not depend on how its generators were used before."""
    for part in nested(sampler):
        for name, value in list(getattr(part, "__dict__", {}).items()):
            if isinstance(value, torch.Generator):
                value.manual_seed(seed)
            elif isinstance(value, random.Random | np.random.RandomState):
                value.seed(seed)
            elif isinstance(value, np.random.Generator):
                setattr(part, name, np.random.default_rng(seed))
            elif name in EPOCH_NAMES and type(value) is int:
                setattr(part, name, epoch)
            elif name == "initial_seed":  # of Accelerate, which differs by node if the script sets no seed
                setattr(part, name, seed)
        if callable(getattr(part, "set_epoch", None)):
            part.set_epoch(epoch)


def nested(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and the samplers inside it."""
    for _ in range(MAX_WRAPPERS):
        if sampler is None:
            return
        yield sampler
        inner = getattr(sampler, "__dict__", {})
        sampler = next((inner[name] for name in _INNER if inner.get(name) is not None), None)


def is_of_torch(sampler: Any) -> bool:
    """Return whether a sampler consists only of torch's own classes, which keep no state but their generators."""
    return all(type(part).__module__.startswith("torch.") for part in nested(sampler))


def items_of(batch: Any) -> Sequence[Any]:
    """Return the indices in an item that a sampler yields: a batch, or a single index."""
    return batch if isinstance(batch, list | tuple | range) or getattr(batch, "ndim", None) else [batch]


def text_of(index: Any) -> str:
    """Return an index as text; empty for other types than those whose text is the same in each process."""
    return str(index) if isinstance(index, int | str | tuple | np.integer | torch.Tensor) else ""


def length_of(thing: Any) -> int | None:
    """Return the length of a sampler or data set; None if it has no length."""
    try:
        return len(thing) if isinstance(thing, Sized) else None
    except (TypeError, NotImplementedError, OverflowError):
        return None


def group_length(batch: Callable[[int], Hashable], length: int) -> int:
    """Return the number of batches in each group of repeats; 1 if the sampler does not repeat its batches.

    For example, the result is 3 for AAABBB, and 4 for ABABCDCD. Repeats are recognized only if the epoch has at least
    two groups. The last group may be shorter than the others.

    batch: given a number below `length`, returns a key that is equal for batches with the same indices.
    length: the number of batches in the epoch.
    """
    batch, group = functools.cache(batch), 1
    while (larger := _repeats_of(batch, length, group)) > group:  # groups may be repeated, too: AABBAABB
        group = larger
    return group


def _repeats_of(batch: Callable[[int], Hashable], length: int, unit: int) -> int:
    """Return the length of a group that repeats one or more blocks of `unit` batches; `unit` if there is none."""
    period = next((at for at in range(unit, min(length, MAX_PERIOD + 1), unit) if batch(at) == batch(0)), 0)
    if not period:
        return unit
    group = next((at for at in range(period, length) if batch(at) != batch(at - period)), length)
    if group % period or 2 * group > length:
        return unit
    repeated = (at for at in range(length - length % group) if at % group >= period)
    return group if all(batch(at) == batch(at - period) for at in repeated) else unit
