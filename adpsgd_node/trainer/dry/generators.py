"""Give a dry iteration the random numbers of the last real one, so that its mixup or its noise is the same.

Afterwards the global generators go on as if nothing had been drawn. But if the dry iteration has ended at another state
than the real one, the script has set a seed or drawn something new, such as the order of an epoch. That state stays.
"""

from __future__ import annotations

import operator
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from adpsgd_node.trainer.random_numbers.own_generators import OwnGenerator

PROBE_EVERY = 32
"""Reading a state takes time, so a generator that iterations do not use is read only in one of so many."""
FIRST_PROBES = 4


@dataclass(eq=False, slots=True)
class _Generator:
    read: Callable[[], Any]
    write: Callable[[Any], object]
    are_equal: Callable[[Any, Any], bool]
    of_torch: torch.Generator | None = None
    start: Any = None
    end: Any = None
    """The states at the start and the end of the last real iteration."""
    present: Any = None
    """The state with which the script goes on after the dry iteration."""


CallDraws = list[tuple[torch.Generator, int, torch.Tensor]]
"""Each generator of torch that iterations use, with its seed and its state after a call."""


class Generators:
    """The global generators of Python, of numpy, and of torch on the CPU and on the model's devices."""

    def __init__(self, devices: Iterable[torch.device]) -> None:
        of_torch = [torch.default_generator, *filter(None, map(_default_generator, devices))]
        self._all = [
            *(_Generator(one.get_state, one.set_state, torch.equal, one) for one in of_torch),
            _Generator(random.getstate, random.setstate, operator.eq),
            _Generator(np.random.get_state, np.random.set_state, _are_equal_in_numpy),
        ]
        self._used: list[_Generator] = []
        self._recorded: list[_Generator] = []
        self._rewound: list[_Generator] = []
        self._recordings = self._seed = 0
        self.can_rewind = False
        """Whether the last real iteration was recorded."""

    def add(self, own: OwnGenerator) -> None:
        """Include a generator of the script, from which each iteration draws."""
        of_torch = own.generator if isinstance(own.generator, torch.Generator) else None
        generator = _Generator(own.read, own.write, own.are_equal, of_torch)
        self._all, self._used, self.can_rewind = [*self._all, generator], [*self._used, generator], False

    def record(self) -> None:
        """Begin an iteration whose draws the next dry ones repeat."""
        self._recordings += 1
        probes = self._recordings <= FIRST_PROBES or not self._recordings % PROBE_EVERY
        self._recorded, self.can_rewind = self._all if probes else self._used, True
        self._seed = torch.default_generator.initial_seed()
        for generator in self._recorded:
            generator.start = generator.read()

    def rewind(self) -> None:
        """Begin a dry iteration."""
        self._rewound = self._used
        for generator in self._rewound:
            generator.present = generator.read()
            generator.write(generator.start)

    def end(self) -> None:
        """End the present iteration, if one has begun."""
        # A dry iteration that does not set that seed, too, would go back to the numbers from before it.
        if self._recorded and torch.default_generator.initial_seed() != self._seed:
            self.can_rewind = False
        for generator in self._recorded:
            generator.end = generator.read()
            if generator not in self._used and not generator.are_equal(generator.start, generator.end):
                self._used = [*self._used, generator]
        for generator in self._rewound:
            state = generator.read()
            if generator.are_equal(state, generator.end) or generator.are_equal(state, generator.start):
                generator.write(generator.present)
        self._recorded = self._rewound = []

    def after_call(self) -> CallDraws:
        """Return what `skip_call` needs to pass over the draws of the call that has just ended, such as dropout's."""
        return [(one, one.initial_seed(), one.get_state()) for used in self._used if (one := used.of_torch)]

    @staticmethod
    def skip_call(draws: CallDraws) -> None:
        for generator, seed, state in draws:
            if generator.initial_seed() == seed:
                generator.set_state(state)


def _default_generator(device: torch.device) -> torch.Generator | None:
    generators = getattr(torch.get_device_module(device), "default_generators", ())
    return generators[device.index or 0] if generators else None


def _are_equal_in_numpy(one: Any, other: Any) -> bool:
    if isinstance(one, tuple) and isinstance(other, tuple):
        return bool(one[2:] == other[2:] and np.array_equal(one[1], other[1]))
    return repr(one) == repr(other)  # the script has chosen another bit generator
