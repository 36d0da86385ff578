"""How a daemon sets up its process: memory that is freed is used again, and cyclic garbage is freed soon."""

from __future__ import annotations

import ctypes
import gc
import subprocess
import sys
import weakref
from collections.abc import Iterator

import pytest

from adpsgd_node.daemon.runtime.process import collect_soon

MESSAGE_BYTES = 1 << 20
MESSAGES = 12
ROUNDS = 20
FAULTS_OF_A_ROUND = MESSAGES * MESSAGE_BYTES // 4096

PROGRAM = f"""
import resource
from adpsgd_node.daemon.runtime.process import keep_freed_memory

assert keep_freed_memory()

def hold_messages():
    messages = [b"x" * {MESSAGE_BYTES} for _ in range({MESSAGES})]

hold_messages()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range({ROUNDS}):
    hold_messages()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallopt"), reason="the C library is not glibc")
def test_messages_are_made_from_memory_that_earlier_ones_left() -> None:
    """Judged by the page faults of a fresh process."""
    assert int(subprocess.check_output([sys.executable, "-c", PROGRAM])) < FAULTS_OF_A_ROUND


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
