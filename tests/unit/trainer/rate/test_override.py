"""An object whose methods were changed in place is still what it was to everybody else."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler, StepLR
from torch.utils.data import DataLoader

from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type
from adpsgd_node.trainer.rate.schedule import RunSteps, follow


def pickled(thing: Any) -> Any:
    return pickle.loads(pickle.dumps(thing))


def pickled_as_of_old(thing: Any) -> Any:
    return pickle.loads(pickle.dumps(thing, protocol=0))


class Named:
    """Says itself how it is made again."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.name,)


@pytest.mark.parametrize("copied", [pickled, pickled_as_of_old, copy.deepcopy, copy.copy])
def test_copies_are_of_the_plain_class(copied: Callable[[Any], Any]) -> None:
    thing = Named("a")
    override(thing, Patch.LOADER, greet=lambda self: "hello")
    again = copied(thing)
    assert type(again) is Named
    assert again.name == "a"


@pytest.mark.parametrize("copied", [pickled, pickled_as_of_old, copy.deepcopy])
def test_a_scheduler_that_follows_a_run_can_be_copied(copied: Callable[[Any], Any]) -> None:
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=0.1)
    scheduler: LRScheduler = follow(StepLR(optimizer, 3), lambda: RunSteps(7, 60))
    again = copied(scheduler)
    assert type(again) is StepLR
    assert again.last_epoch == 7
    assert again.get_last_lr() == pytest.approx([0.001])


def test_a_loader_that_is_watched_can_be_copied() -> None:
    def iterate(self: Any) -> Iterator[Any]:
        yield from ()

    loader = DataLoader([1, 2, 3])  # type: ignore[arg-type]
    override(loader, Patch.LOADER, __iter__=iterate)
    assert list(loader) == []
    assert [int(row) for row in pickled(loader)] == [1, 2, 3]


def test_the_plain_class_can_be_given_back() -> None:
    thing = Named("a")
    override(thing, Patch.LOADER, greet=lambda self: "hello")
    assert isinstance(thing, Named)
    assert type(thing) is not Named is plain_type(thing)
    for _ in range(2):
        give_back_type(thing)
        assert type(thing) is Named
