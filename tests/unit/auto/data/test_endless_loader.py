"""A loader that cuts its epochs from one endless iterator has a pass for each epoch, however it is spelled."""

import itertools

import pytest
from torch.utils.data import BatchSampler, DataLoader

from adpsgd_node.auto.data.loaders import patch_loaders
from adpsgd_node.trainer.data.order import ALONE, ShuffledOrder, order_of
from adpsgd_node.trainer.loader import index_sampler, indexed_by

DATA = range(12)


@pytest.fixture(autouse=True)
def orders(monkeypatch):
    """Give each pass the first two batches of its epoch, as if other nodes trained the rest; list their orders."""
    for name in ("__init__", "__iter__", "_get_iterator"):  # so that they are restored
        monkeypatch.setattr(DataLoader, name, getattr(DataLoader, name))
    found = []

    def begin_pass(loader, iterate):
        found.append(order_of(loader, index_sampler(loader), "run", ALONE))
        with indexed_by(loader, itertools.islice(found[-1].whole(len(found) - 1), 2)):
            return iterate(loader)

    patch_loaders(begin_pass)
    return found


class Again:
    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        while True:
            yield from self.batches


def loader_of(batches, made, *, length=6, sliced=False):
    class Loader(DataLoader):
        def __init__(self):
            super().__init__(DATA, batch_sampler=Again(batches))
            self.kept = [super().__iter__()] if made == "at once" else []

        def __len__(self):
            return length

        def __iter__(self):
            kept = self.kept or [self._get_iterator() if made == "private" else super().__iter__()]
            self.kept = [] if made == "each time" else kept
            own = itertools.islice(kept[0], length) if sliced else (next(kept[0]) for _ in range(length))
            yield from (batch.tolist() for batch in own)

    return Loader()


@pytest.mark.parametrize("sliced", [False, True])
@pytest.mark.parametrize("made", ["at once", "lazily", "private"])
def test_an_epoch_ends_with_the_nodes_part_and_has_the_loaders_own_changes(made, sliced):
    loader = loader_of(BatchSampler(DATA, 2, False), made, sliced=sliced)
    assert [list(loader) for _ in range(3)] == [[[0, 1], [2, 3]]] * 3
    assert len(loader.batch_sampler.batches) == 6


def test_a_repeated_sampler_that_only_shuffles_lets_nodes_have_other_batch_sizes(orders):
    list(loader_of(DataLoader(DATA, 2, shuffle=True).batch_sampler, "lazily"))
    assert [type(one) for one in orders] == [ShuffledOrder]


def test_epochs_that_are_shorter_than_the_data_follow_each_other():
    loader = loader_of(BatchSampler(DATA, 1, False), "lazily", length=5)
    assert [list(loader) for _ in range(3)] == [[[0], [1]], [[5], [6]], [[10], [11]]]


def test_a_script_may_read_the_kept_iterator_itself():
    kept = loader_of(BatchSampler(DATA, 2, False), "at once").kept[0]
    assert [next(kept).tolist() for _ in range(3)] == [[0, 1], [2, 3], [0, 1]]


@pytest.mark.parametrize("sliced", [False, True])
def test_a_loader_that_keeps_no_iterator_keeps_its_endless_sampler(orders, sliced):
    next(iter(loader_of(BatchSampler(DATA, 2, False), "each time", sliced=sliced)))
    assert [one.endless for one in orders] == [True]
