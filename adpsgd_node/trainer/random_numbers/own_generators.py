"""Find the random number generators that a script has made itself, and give them seeds of this node."""

from __future__ import annotations

import hashlib
import pickle
import random
import threading
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch

from adpsgd_node.trainer.random_numbers.seeds import seed_of
from adpsgd_node.trainer.search import objects_near, script_variables

MAX_SEARCHED = 100_000
"""Most objects among which a script's own generators are looked for, those nearest to its variables first."""


class OwnGenerator:
    """A `torch.Generator`, a `random.Random`, or a bit generator of numpy."""

    def __init__(self, generator: Any) -> None:
        self.generator = generator

    @classmethod
    def of(cls, thing: Any) -> OwnGenerator | None:
        """Return an object as a generator; None if it is none. For numpy, that is its bit generator."""
        kind = type(thing)  # unlike `isinstance`, this runs no code of a proxy
        if issubclass(kind, np.random.Generator | np.random.RandomState):
            return cls(thing._bit_generator)
        is_generator = issubclass(kind, torch.Generator | random.Random | np.random.BitGenerator)
        return cls(thing) if is_generator and not issubclass(kind, random.SystemRandom) else None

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
    return list(_generators_near(script_variables()))


def of_this_thread(generators: list[OwnGenerator]) -> list[OwnGenerator]:
    """Return those of the generators from which no other thread may draw, as one that prefetches batches would."""
    others = [thread for thread in threading.enumerate() if thread is not threading.current_thread()]
    # Nothing leads from an idle thread of a pool to the functions that it runs.
    if not generators or any(thread.name.startswith("ThreadPoolExecutor") for thread in others):
        return []
    shared = {id(one.generator) for one in _generators_near(others)}
    return [one for one in generators if id(one.generator) not in shared]


def _generators_near(roots: Iterable[Any]) -> Iterator[OwnGenerator]:
    """Yield the generators that these objects lead to, except the global ones."""
    seen = {id(random._inst), id(np.random.mtrand._rand._bit_generator), id(torch.default_generator)}
    for found in filter(None, map(OwnGenerator.of, objects_near(roots, MAX_SEARCHED))):
        if id(found.generator) not in seen:
            seen.add(id(found.generator))
            yield found
