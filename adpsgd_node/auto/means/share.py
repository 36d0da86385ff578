"""Measure how much of an epoch a loop of the script has had, in batches and in samples."""

from __future__ import annotations

import numbers
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from adpsgd_node.core.loop.passes import Pass
from adpsgd_node.trainer.data.order import Order, length_of
from adpsgd_node.trainer.data.rest_order import RestOrder
from adpsgd_node.trainer.loop import Loop


class Start(NamedTuple):
    """Where the training was when a loop began."""

    passes: int = 0
    """Number of training passes so far."""
    latest: Pass | None = None
    taken: int = 0
    """The batches that the script had taken from the latest pass."""


class Epoch(NamedTuple):
    """A whole pass, as one machine has it."""

    batches: int
    samples: int
    data_lengths: tuple[int, ...]
    """The numbers by which a script may mean these samples, such as the length of a data set despite `drop_last`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """This node's part of an epoch."""

    epoch: Epoch
    samples: list[int]
    """The samples in each batch that the script has had."""
    weights: list[float]
    """The number of batches that each of them stands for, which is more than 1 in a divided step."""

    def scaled(self, divisor: Any, factors: Sequence[Any], *, weighted: bool) -> Any:
        """Return a divisor times this share if it, or one of its factors, is the epoch's length; else as it is.

        weighted: whether the sum that is divided has the weights of divided steps.
        """
        weights = self.weights if weighted else [1.0] * len(self.weights)
        for length in (divisor, *factors):
            if not isinstance(length, numbers.Real):  # to compare a tensor would wait for its device
                continue
            if length == self.epoch.batches:
                own, whole = sum(weights), self.epoch.batches
            elif length in self.epoch.data_lengths:
                own = sum(weight * samples for weight, samples in zip(weights, self.samples, strict=True))
                whole = self.epoch.samples
            else:
                continue
            return divisor if own == whole else divisor * own / whole
        return divisor


class Shares:
    """Measures the passes of one plain loop."""

    def __init__(self, loop: Loop, loader: DataLoader[Any]) -> None:
        """loader: the training loader, which gives the length of a stream."""
        self._loop, self._loader = loop, loader
        self._is_restarted = loop.run().progress > 0

    def start(self) -> Start:
        """Return where the training is, for a later call of `since`."""
        passes = self._loop.passes
        return Start(passes.trained, passes.current, passes.current.taken if passes.current else 0)

    def since(self, start: Start | None) -> Share | None:
        """Return the share of the one training pass that the script has had since `start`, or since its own start.

        Returns None if it has had anything else, or if its sum is that of plain Python.
        """
        start, passes = start or Start(), self._loop.passes
        this = passes.current
        if this is None or passes.trained != start.passes + 1:
            return None
        went_on_with_earlier_pass = start.latest is not None and start.latest.taken != start.taken
        if went_on_with_earlier_pass or not self._is_cut_by_run(this) or (epoch := self._epoch_of(this)) is None:
            return None
        # After a `break`, a wrapper of the loader may hold batches that the script has never seen.
        count = this.taken if this.exhausted else this.taken - (this.held_ahead or 0)
        spans = [batch.spans for batch in this.batches[:count]]
        if isinstance(this.shape, Order):
            samples = [this.shape.samples_in(batch) for batch in spans]
        else:  # the batches that the script took from a stream before it joined have no positions
            samples = [sum(map(len, batch)) or self._loader.batch_size or 1 for batch in spans]
        return Share(epoch=epoch, samples=samples, weights=this.weights_of(len(samples))) if any(samples) else None

    def _is_cut_by_run(self, this: Pass) -> bool:
        """Return whether the run has chosen a pass's batches, and not the script's own `break` or checkpoint."""
        loop = self._loop
        if not loop.has_trained_alone:
            return this.exhausted or loop.passes.ends(this, loop.run())
        # After a restart, a single node has only the rest of an epoch, where plain Python would have the whole one.
        has_whole_loader = this.shape is not None and not isinstance(this.shape, RestOrder)
        return self._is_restarted and this.exhausted and has_whole_loader

    def _epoch_of(self, this: Pass) -> Epoch | None:
        """Return the size of a whole pass; None if the data has no length."""
        if (shape := this.shape) is None:
            # Asking the loader itself would make torch warn of each batch beyond that length.
            size, batch = length_of(self._loader.dataset) or 0, self._loader.batch_size or 1
            batches = size // batch if self._loader.drop_last else -(-size // batch)
            return Epoch(batches, min(size, batches * batch), (size,)) if batches else None
        if shape.endless:
            return None
        in_full_batches, ranks = shape.length * shape.batch, self._loop.rank.count
        lengths = (shape.size, length_of(this.form.data) or shape.size, in_full_batches)
        of_rank = (-(-length // ranks) for length in lengths)
        return Epoch(shape.length, min(shape.size, in_full_batches), (*lengths, *of_rank))
