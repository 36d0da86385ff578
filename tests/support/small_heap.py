"""A plugin of pytest that keeps what lives long out of the garbage collector's sight.

With torch, the frameworks and all tests loaded, a worker has 800,000 objects. Each full collection would visit them, as
would the interpreter's exit, and the searches of `join` for schedulers and for copies of the model.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Generator, Iterator

import pytest

YOUNG = 20_000
"""New objects between two collections; Python's 700 cost a simulation a tenth of its time."""
MANY_MODULES = 50


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    gc.disable()  # imports leave little garbage
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(YOUNG)
        gc.enable()


@pytest.fixture(autouse=True, scope="module")
def _small_heap() -> None:
    """Free what earlier files have left, and exclude the rest, such as the modules that they have imported."""
    gc.collect()
    gc.freeze()
    gc.enable()  # `adpsgd-node simulate` turns it off


@pytest.fixture(autouse=True)
def _without_imports() -> Iterator[None]:
    """Exclude what a test has imported, such as torch's compiler, for the other tests of its file."""
    before = len(sys.modules)
    yield
    if len(sys.modules) > before + MANY_MODULES:
        gc.collect()
        gc.freeze()
