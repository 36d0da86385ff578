"""Find the global random generators from which a script draws without having set a seed of its own."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

GIVEN: dict[str, int] = {}
"""The seed that `--auto` has given to each module's generator, by the module's name."""

_BLOCK_BYTES = 4 * 624
"""A Mersenne Twister replaces its whole state each time that it has given out so many bytes."""
MAX_BLOCKS = 500
"""A generator that has given out more blocks is taken to have a seed of the script's own."""


def unseeded() -> tuple[str, ...]:
    """Return the modules whose generators have drawn numbers, and still go on from the seed in `GIVEN`."""
    return tuple(name for name, seed in GIVEN.items() if name in sys.modules and _draws_from(sys.modules[name], seed))


def _draws_from(module: Any, seed: int) -> bool:
    if module.__name__ == "torch":
        return bool(module.initial_seed() == seed)
    if module.__name__ == "random":
        twin = module.Random(seed)
        return _reaches(module.getstate()[1][:-1], twin.randbytes, lambda: twin.getstate()[1][:-1])
    twin, key = module.RandomState(seed), module.get_state(legacy=False)["state"].get("key")
    return key is not None and _reaches(key.tobytes(), twin.bytes, lambda: twin.get_state()[1].tobytes())


def _reaches(state: object, draw: Callable[[int], object], present: Callable[[], object]) -> bool:
    """Return whether a newly seeded generator gets to `state` by drawing. These generators do not keep their seed."""
    for _ in range(MAX_BLOCKS):
        draw(_BLOCK_BYTES)
        if present() == state:
            return True
    return False
