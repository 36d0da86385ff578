"""Provide `node.sampler`: this node's part of each epoch, for a DataLoader that the script creates with it."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, Sampler

from adpsgd_node.core.loop.passes import PassForm
from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.data.order import Order, ShuffledOrder
from adpsgd_node.trainer.data.run_seed import chosen_seed
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.search import callers


class NodeSampler(Sampler[int]):
    """Yields this node's samples; for `DataLoader(data, sampler=node.sampler(data))`."""

    def __init__(self, data: Sized, loop: Loop, *, whole: bool = False, batch_size: int | None = None) -> None:
        """whole: a pass has as many samples as `data`. batch_size: that of the loader, if torch does not batch."""
        if len(data) < 1:
            raise ConfigError("the data set is empty: pass node.sampler() a data set with at least one sample")
        self.epoch = 0
        """The last argument of `set_epoch`."""
        self._data = data
        self._loop = loop
        self._whole = whole
        self._batch_size = batch_size
        self._orders: dict[tuple[int, bool, bool], Order] = {}
        loop.add_data(len(data))

    def set_epoch(self, epoch: int) -> None:
        """Note the script's epoch, at which it may have resumed. The order of each epoch is new without this call."""
        self.epoch = epoch

    def __len__(self) -> int:
        """Return the samples in an epoch of one machine, for this rank."""
        return -(-len(self._data) // (1 if shard_of(callers()) else self._loop.rank.count))

    def __iter__(self) -> Iterator[int]:
        reading = callers()
        batches = next((one for one in reading[:1] if isinstance(one, BatchSampler)), None)
        size = batches.batch_size if batches else self._batch_size or self._loop.rank_batch_size
        drops, copies = batches is not None and batches.drop_last, shard_of(reading) or 1

        def order(*, partner: bool = False) -> Order:
            if (key := (size, drops, partner)) not in self._orders:
                run, seed = self._loop.order_name(partner=partner), self._loop.order_seed(chosen_seed)
                self._orders[key] = ShuffledOrder(
                    len(self._data), size, run, self._loop.rank, drop_last=drops, seed=seed
                )
            return self._orders[key]

        form = PassForm(
            data=self._data, whole=self._whole, read_by_script=batches is None, prefetch=prefetch_of(reading)
        )
        loader = next((one for one in reading if isinstance(one, DataLoader)), None)
        if loader is not None or not form.prefetch:  # a data set for workers must not be read in this process
            self._loop.compare_data(self._data if loader is None else loader.dataset, loader)
        del loader
        reading.clear()  # the loader's iterator is among them: in a cycle, its workers would outlive a `break`
        for batch in self._loop.batches(order, form, self.epoch, jumps=self._whole or None):
            yield from (batch * size)[:size] * copies if copies > 1 else batch

    def state_dict(self) -> dict[str, int]:
        """Return nothing, for loaders that save their samplers: the run knows which samples are trained."""
        return {}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Accept what `state_dict` has returned."""


def shard_of(reading: list[Any]) -> int:
    """Return among how many ranks Accelerate divides the batches of a sampler; 0: it does not.

    The sampler yields only this rank's batches, so it must yield each so many times.
    """
    shard = next((one for one in reading if type(one).__name__ == "BatchSamplerShard"), None)
    if shard is not None and shard.split_batches:
        raise ConfigError(
            "Accelerate's split_batches=True cannot split the batches of a node again: use a loader without "
            "node.sampler, and write loader = node.loader(accelerator.prepare(loader))"
        )
    return 0 if shard is None else int(shard.num_processes)


def prefetch_of(reading: list[Any]) -> int:
    """Return the batches that the workers of the loader draw ahead."""
    iterator = next((one for one in reading if isinstance(one, torch.utils.data.dataloader._BaseDataLoaderIter)), None)
    return int(getattr(iterator, "_num_workers", 0) * (getattr(iterator, "_prefetch_factor", 0) or 0))
