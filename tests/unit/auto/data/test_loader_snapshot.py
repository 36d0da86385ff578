"""A pass that starts late, or again, sees a subclass of DataLoader as it was when its `__iter__` called torch."""

import copy
import pickle

import pytest
from torch.utils.data import DataLoader

from adpsgd_node.auto.data.loader_snapshot import script_loader
from adpsgd_node.auto.data.loaders import patch_loaders


@pytest.fixture(autouse=True)
def seen(monkeypatch):
    """Start torch's iterator at the first batch, and twice; list the loaders of the passes."""
    for name in ("__init__", "__iter__", "_get_iterator"):  # so that they are restored
        monkeypatch.setattr(DataLoader, name, getattr(DataLoader, name))
    found = []

    def late(loader, iterate):
        yield next(iterate(loader))
        yield from list(iterate(loader))[1:]

    def begin_pass(loader, iterate):
        found.append(loader)
        return late(loader, iterate)

    patch_loaders(begin_pass)
    return found


def table_loader():
    class Table(DataLoader):
        """Shows torch row numbers, and anyone else the table, as the loaders of RecBole do."""

        def __init__(self):
            self.table, self.is_starting = "abcd", True
            super().__init__(range(4), 2, collate_fn=lambda rows: [self.dataset[row] for row in rows])
            self.is_starting = False

        def __iter__(self):
            self.is_starting = True
            batches = super().__iter__()
            self.is_starting = False
            return batches

        def __getattribute__(self, name):
            return super().__getattribute__("table" if name == "dataset" and not self.is_starting else name)

    return Table()


def test_torch_and_the_script_each_see_their_own_data(seen):
    loader = table_loader()
    assert [list(loader) for _ in range(2)] == [[["a", "b"], ["c", "d"]]] * 2
    assert seen[0] is seen[1]
    assert script_loader(seen[0]) is loader


class GlobalTable(DataLoader):
    """Keeps its switch outside the loader, where no copy of the loader has it."""

    is_starting = False

    def __iter__(self):
        GlobalTable.is_starting = True
        batches = super().__iter__()
        GlobalTable.is_starting = False
        return batches

    def __getattribute__(self, name):
        return "abcd" if name == "dataset" and not GlobalTable.is_starting else super().__getattribute__(name)


def test_a_switch_outside_the_loader_shows_torch_its_data_too(seen, monkeypatch):
    monkeypatch.setattr(GlobalTable, "__iter__", GlobalTable.__iter__)  # so that it is restored
    loader = GlobalTable(range(4), 2, collate_fn=list)
    assert [list(loader) for _ in range(2)] == [[[0, 1], [2, 3]]] * 2
    assert seen[0] is seen[1]
    assert (loader.dataset, seen[0].dataset) == ("abcd", range(4))
    assert type(pickle.loads(pickle.dumps(seen[0]))) is GlobalTable


@pytest.mark.parametrize("name", ["collate_fn", "batch_sampler"])
@pytest.mark.parametrize("start", ["__iter__", "_get_iterator"])
def test_each_pass_has_what_the_subclass_has_set_for_it(name, start):
    values = {"collate_fn": iter([min, max]), "batch_sampler": iter([[[0], [2]], [[1], [3]]])}[name]

    class Swapping(DataLoader):
        def __iter__(self):
            usual, vars(self)[name] = vars(self)[name], next(values)
            batches = getattr(super(), start)()
            vars(self)[name] = usual
            yield from batches

    loader = Swapping(range(4), 2, collate_fn=sum)
    assert [list(loader) for _ in range(2)] == [[0, 2], [1, 3]]


def test_a_copy_of_the_loader_does_not_share_its_snapshot(seen):
    loader = table_loader()
    list(loader)
    list(other := copy.copy(loader))
    assert [script_loader(one) for one in seen] == [loader, other]
    assert pickle.loads(pickle.dumps(vars(loader)["_adpsgd_snapshot"])) is None
