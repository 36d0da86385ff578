"""Cyclic garbage that has survived young collections is freed soon, not once the program's size in objects waits."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator

import pytest

from adpsgd_node.daemon.runtime.process import collect_soon

SOON = 5_000
"""New objects; the program itself has many times as many."""


class Call:
    """What gRPC leaves of a call: something that refers to itself."""

    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def collector() -> Iterator[None]:
    """Enable the garbage collector, which earlier tests may have disabled; restore its state afterwards."""
    before, ran = gc.get_threshold(), gc.isenabled()
    gc.enable()
    yield
    (gc.enable if ran else gc.disable)()
    gc.unfreeze()
    gc.set_threshold(*before)


@pytest.mark.usefixtures("collector")
def test_a_cycle_that_outlived_young_collections_is_freed_soon() -> None:
    assert collect_soon() > SOON
    call = Call()
    gc.collect(1)  # while it lasts: from now on only a full collection finds it
    left = weakref.ref(call)
    del call
    kept = [[number] for number in range(SOON)]
    assert left() is None, f"{len(kept)} objects later it is still there"
