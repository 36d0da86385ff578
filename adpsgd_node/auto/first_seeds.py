"""Seed the global random generators from the run's name, so that a script without a seed is the same on all nodes.

A split of the data is then equal on all nodes and after each restart. Each generator is seeded as soon as its module is
imported, so a seed that the script sets takes its place. After the first step, each node has its own random numbers.
"""

from __future__ import annotations

import zlib
from types import ModuleType

SEEDED = ("random", "numpy.random", "torch")
"""The modules that have a global generator."""
_NOT_CHOSEN = 1 << 62
"""Makes torch's seed as large as those that torch draws itself, so that it is not taken for the script's own."""


def seed_first(module: ModuleType, run: str) -> None:
    """Seed the generator of a module of `SEEDED`, which was just imported."""
    seed = zlib.crc32(f"{run}/{module.__name__}".encode())
    if module.__name__ == "torch":
        module.manual_seed(_NOT_CHOSEN + seed)
    else:
        module.seed(seed)
