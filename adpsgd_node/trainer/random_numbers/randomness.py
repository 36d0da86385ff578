"""Seed, save and restore the global random number generators of torch, numpy and Python.

All nodes run the same script, often with the same seed. With these functions, each node and rank gets random numbers of
its own whatever seed the script has set, and continues them after a restart. For those that a script has made
itself, see `own_generators`.
"""

from __future__ import annotations

import contextlib
import hashlib
import random
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from adpsgd_node.system.unseeded_generators import UNSEEDED
from adpsgd_node.trainer.random_numbers.seeds import seed_of


def random_states(*, gpus: bool = True) -> dict[str, Any]:
    """Return the states of torch's, Python's and numpy's random number generators.

    gpus: also return the states of the accelerators that the process has initialized.
    """
    states: dict[str, Any] = {"torch": torch.get_rng_state(), "python": random.getstate()}
    for kind, module in _accelerators():
        if gpus and module.is_initialized():
            states[kind] = module.get_rng_state_all()
    numpy_state = np.random.get_state()
    if isinstance(numpy_state, tuple) and numpy_state[0] == "MT19937":
        _, keys, *rest = numpy_state
        states["numpy"] = [torch.from_numpy(np.asarray(keys, np.int64)), *rest]
    return states


def set_random_states(states: Mapping[str, Any]) -> None:
    """Restore what `random_states` has returned, perhaps on another machine."""
    torch.set_rng_state(states["torch"])
    random.setstate(states["python"])
    for kind, module in _accelerators():
        if kind in states:
            # Before CUDA is initialized, torch also counts GPUs that this process cannot use, as those in MIG mode.
            gpus = module.device_count() if module.is_initialized() else int(module.is_available())
            for number, state in enumerate(states[kind][:gpus]):  # the saving machine may have had more GPUs
                module.set_rng_state(state, number)
    if "numpy" in states:
        keys, *rest = states["numpy"]
        np.random.set_state(("MT19937", keys.numpy().astype(np.uint32), *rest))


def _accelerators() -> Iterator[tuple[str, Any]]:
    """Yield each kind of device that has random number generators of its own, with its module in torch."""
    for kind in ("cuda", "xpu", "mtia", torch._C._get_privateuse1_backend_name()):  # the last names a plug-in device
        module = getattr(torch, kind, None)
        if hasattr(module, "is_initialized") and hasattr(module, "get_rng_state_all"):
            yield kind, module


def own_seed(*parts: str | int) -> int:
    """Return a seed that depends on `parts` and on torch's present random state, and so on the script's own seed."""
    return seed_of(hashlib.blake2b(torch.get_rng_state().numpy().tobytes()).hexdigest(), *parts)


def seed_all(seed: int) -> None:
    """Seed Python, numpy, torch on all devices, and the generators that the script has created without a seed."""
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)
    UNSEEDED.seed_all(seed)


def seed_host(seed: int) -> None:
    """Seed Python, numpy, and torch on the CPU."""
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)


@contextlib.contextmanager
def seeded(seed: int, *, gpus: bool = False) -> Iterator[None]:
    """Run the block with seeded generators on the host; afterwards the script's random numbers go on as before.

    gpus: also restore the generators of the accelerators afterwards. They are not seeded in either case.
    """
    before = random_states(gpus=gpus)
    seed_host(seed)
    try:
        yield
    finally:
        set_random_states(before)
