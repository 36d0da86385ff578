"""Find the random number generators that a script has made itself, and give them seeds of this node."""

from __future__ import annotations

import gc
import hashlib
import pickle
import random
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from types import FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from adpsgd_node.source.frames import frames, is_of_script, local_variables
from adpsgd_node.system.source_files import is_installed
from adpsgd_node.trainer.random_numbers.seeds import seed_of

MAX_SEARCHED = 100_000
"""Most objects among which a script's own generators are looked for, those nearest to its variables first."""
MAX_ITEMS = 1000
"""A container with more items is taken for data, and is not searched."""


class OwnGenerator:
    """A `torch.Generator`, a `random.Random`, or a bit generator of numpy."""

    def __init__(self, generator: Any) -> None:
        self.generator = generator

    def read(self) -> Any:
        generator = self.generator
        if isinstance(generator, torch.Generator):
            return generator.get_state()
        return generator.getstate() if isinstance(generator, random.Random) else generator.state

    def write(self, state: Any) -> None:
        generator = self.generator
        if isinstance(generator, torch.Generator):
            generator.set_state(state)
        elif isinstance(generator, random.Random):
            generator.setstate(state)
        else:
            generator.state = state

    @staticmethod
    def are_equal(state: Any, other: Any) -> bool:
        return _bytes_of(state) == _bytes_of(other)

    def seed(self, seed: int) -> None:
        """Give the generator a seed that depends on `seed` and on its present state.

        So generators that were equal stay equal, as two that pick the inputs and the labels of a batch, or those of
        two ranks.
        """
        generator, own = self.generator, seed_of(seed, hashlib.blake2b(_bytes_of(self.read())).hexdigest())
        if isinstance(generator, torch.Generator):
            generator.manual_seed(own)
        elif isinstance(generator, random.Random):
            generator.seed(own)
        else:
            generator.state = type(generator)(own).state


def _bytes_of(state: Any) -> bytes:
    if isinstance(state, dict):
        return b"".join(map(_bytes_of, state.values()))
    return np.asarray(state).tobytes() if isinstance(state, torch.Tensor | np.ndarray) else pickle.dumps(state)


def own_generators() -> list[OwnGenerator]:
    """Return the generators that the script can reach from its variables, except the global ones."""
    variables: list[Any] = []
    for frame in filter(is_of_script, frames()):
        variables += local_variables(frame).values()
        variables += () if _is_of_library(frame.f_code.co_filename) else frame.f_globals.values()
    return list(map(OwnGenerator, _generators_near(variables)))


def of_this_thread(generators: list[OwnGenerator]) -> list[OwnGenerator]:
    """Return those of the generators from which no other thread may draw, as one that prefetches batches would."""
    others = [thread for thread in threading.enumerate() if thread is not threading.current_thread()]
    # Nothing leads from an idle thread of a pool to the functions that it runs.
    if not generators or any(thread.name.startswith("ThreadPoolExecutor") for thread in others):
        return []
    shared = set(map(id, _generators_near(others)))
    return [one for one in generators if id(one.generator) not in shared]


def _is_of_library(file: str) -> bool:
    return is_installed(file) or file.startswith("<frozen")


def _generators_near(roots: Iterable[Any]) -> Iterator[Any]:
    """Yield the generators that these objects lead to, except the global ones. For numpy, yield the bit generators."""
    queue = deque(roots)
    seen = {id(random._inst), id(np.random.mtrand._rand), id(torch.default_generator)}
    while queue and len(seen) < MAX_SEARCHED:
        if id(thing := queue.popleft()) in seen:
            continue
        seen.add(id(thing))
        kind = type(thing)  # unlike `isinstance`, this runs no code of a proxy
        if issubclass(kind, np.random.Generator | np.random.RandomState):
            queue.appendleft(thing._bit_generator)
        elif issubclass(kind, torch.Generator | random.Random | np.random.BitGenerator):
            yield from () if issubclass(kind, random.SystemRandom) else (thing,)
        else:
            queue += _parts_of(thing)


def _parts_of(thing: Any) -> Iterable[Any]:
    """Return the objects inside one of the script in which to look for generators."""
    kind = type(thing)
    if issubclass(kind, ModuleType):
        file = vars(thing).get("__file__")
        return vars(thing).values() if file and not _is_of_library(file) else ()
    if kind is FunctionType:
        own = () if _is_of_library(thing.__code__.co_filename) else thing.__globals__.values()
        return (*own, *(thing.__closure__ or ()), *(thing.__defaults__ or ()))
    if issubclass(kind, type):
        return [one for one in vars(thing).values() if type(one) is not FunctionType or thing.__module__ == "__main__"]
    if issubclass(kind, torch.Tensor | DataLoader | FrameType) or str(kind.__module__).startswith("adpsgd_node."):
        return ()
    return gc.get_referents(thing) if kind not in (list, tuple, dict, set) or len(thing) <= MAX_ITEMS else ()
