"""Seed, save and restore the global random number generators of torch, numpy and Python.

All nodes run the same script, often with the same seed. With these functions, each node and rank gets random numbers of
its own whatever seed the script has set, and continues them after a restart. `seed_own_generators` also seeds those
that a script has made itself.
"""

from __future__ import annotations

import contextlib
import gc
import hashlib
import random
import sysconfig
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from types import FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from adpsgd_node.source.frames import frames, is_of_script, local_variables
from adpsgd_node.trainer.seeds import seed_of

MAX_SEARCHED = 100_000
"""Most objects among which a script's own generators are looked for, those nearest to its variables first."""
MAX_ITEMS = 1000
"""A container with more items is taken for data, and is not searched."""
_PACKAGE = f"{Path(__file__).parents[1]}/"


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
    """Seed Python, numpy, and torch on all devices."""
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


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


def seed_own_generators(seed: int) -> None:
    """Seed the generators that the script has made itself, and can reach from its variables.

    Each new seed depends on `seed` and on the generator's present state. So generators that were equal stay equal, as
    two that pick the inputs and the labels of a batch, or those of two ranks.
    """
    generators = list(_own_generators())
    seeds = [seed_of(seed, hashlib.blake2b(repr(_state_of(one)).encode()).hexdigest()) for one in generators]
    for generator, own in zip(generators, seeds, strict=True):
        if isinstance(generator, torch.Generator):
            generator.manual_seed(own)
        elif isinstance(generator, random.Random):
            generator.seed(own)
        else:
            generator.state = type(generator)(own).state


def _state_of(generator: Any) -> object:
    if isinstance(generator, torch.Generator):
        return generator.get_state().tolist()
    return generator.getstate() if isinstance(generator, random.Random) else generator.state


def _own_generators() -> Iterator[Any]:
    """Yield the generators near the script's variables, except the global ones. For numpy, yield the bit generators."""
    queue: deque[Any] = deque()
    for frame in filter(is_of_script, frames()):
        queue += local_variables(frame).values()
        queue += () if is_installed(frame.f_code.co_filename) else frame.f_globals.values()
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
        return vars(thing).values() if file and not is_installed(file) else ()
    if kind is FunctionType:
        own = () if is_installed(thing.__code__.co_filename) else thing.__globals__.values()
        return (*own, *(thing.__closure__ or ()), *(thing.__defaults__ or ()))
    if issubclass(kind, type):
        return [one for one in vars(thing).values() if type(one) is not FunctionType or thing.__module__ == "__main__"]
    if issubclass(kind, torch.Tensor | DataLoader | FrameType) or str(kind.__module__).startswith("adpsgd_node."):
        return ()
    return gc.get_referents(thing) if kind not in (list, tuple, dict, set) or len(thing) <= MAX_ITEMS else ()


def is_installed(file: str) -> bool:
    """Return whether a source file belongs to Python, to an installed package or to this one, and not to the script."""
    return "-packages/" in file or file.startswith((sysconfig.get_path("stdlib"), "<frozen", _PACKAGE))
