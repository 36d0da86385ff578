"""Give a seed from the run to each generator that the project's code creates without one.

A script that splits its rows by `default_rng()` would otherwise get another split on each machine, and each would
train on the test rows of the others. These generators follow the global ones: they are equal on all nodes before the
first step and between two trainings, and each node's own while it trains.
"""

from __future__ import annotations

import functools
import gc
import hashlib
import os
import sys
import weakref
from collections import Counter
from types import FrameType, ModuleType
from typing import Any

from adpsgd_node.system.patches import Patch
from adpsgd_node.system.source_files import is_installed

_MARK = int.from_bytes(b"adpsgd")
"""The high bits of each seed, by which numpy's generators are found again. The low 64 bits differ."""


class UnseededGenerators:
    """The generators of one script."""

    def __init__(self) -> None:
        self._base: object = None
        self._pid = 0
        self._created = Counter[tuple[str, int]]()
        """How many generators each line of the project has created since `_base` was set."""
        self._of_python: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._numpy: Any = None
        """numpy's module `random`, once one of its generators has got a seed."""

    def watch(self, module: ModuleType, run: str) -> None:
        """Patch `random` or `numpy.random`, which has just been imported."""
        self._base, self._pid = self._base or run, os.getpid()
        if module.__name__ == "random":
            self._watch_python(module.Random)
        elif module.__name__ == "numpy.random":
            self._watch_numpy(module)

    def seed_all(self, seed: int) -> None:
        """Give each generator, and those that follow, a seed of its own that depends on `seed`."""
        self._base = seed
        self._created.clear()
        for generator, first in list(self._of_python.items()):
            generator.seed(_mixed(seed, first))
        for generator in gc.get_objects() if self._numpy is not None else ():
            if issubclass(type(generator), self._numpy.BitGenerator):
                sequence = generator.seed_seq
                if isinstance(entropy := getattr(sequence, "entropy", None), int) and entropy >> 64 == _MARK:
                    generator.state = type(generator)(_mixed(seed, entropy, sequence.spawn_key)).state

    def _watch_python(self, kind: Any) -> None:
        seed, create = kind.seed, kind.__init__

        @Patch.UNSEEDED.over(kind, "__init__")
        def created(generator: Any, x: Any = None) -> None:
            # A subclass may have a source of its own, as `SystemRandom` has.
            is_plain = x is None and type(generator).seed is seed
            if is_plain and (x := self._next_seed(sys._getframe(1))) is not None:
                self._of_python[generator] = x
            create(generator, x)

    def _watch_numpy(self, module: ModuleType) -> None:
        """All generators of numpy take their entropy from one function. Their own code has no frames."""
        from_system = module.bit_generator.randbits

        @functools.wraps(from_system)
        def entropy(bits: int) -> int:
            if (seed := self._next_seed(sys._getframe(1))) is None:
                return int(from_system(bits))
            self._numpy = module
            return seed

        Patch.UNSEEDED.put(module.bit_generator, "randbits", entropy)

    def _next_seed(self, caller: FrameType) -> int | None:
        """Return the seed for a new generator; None in a library, and in a loader's workers, which must differ."""
        file = caller.f_code.co_filename
        if os.getpid() != self._pid or is_installed(file) or file.startswith("<frozen"):
            return None
        place = os.path.basename(file), caller.f_lineno
        self._created[place] += 1
        return _MARK << 64 | _mixed(self._base, place, self._created[place])


def _mixed(*parts: object) -> int:
    return int.from_bytes(hashlib.blake2b(repr(parts).encode(), digest_size=8).digest())


UNSEEDED = UnseededGenerators()
