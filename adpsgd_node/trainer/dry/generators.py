"""Give a dry iteration the random numbers of the last real one, so that its mixup or its noise is the same.

Afterwards the global generators go on as if nothing had been drawn. But if the dry iteration has ended at another state
than the real one, the script has set a seed or drawn something new, such as the order of an epoch. That state stays.

A device's generator is set only if the script draws from it outside the calls that are repeated. After each such
change, cuDNN builds the dropout state of its recurrent layers again, and waits for the device.
"""

from __future__ import annotations

import operator
import random
from collections.abc import Callable, Iterable, Sequence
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
    after_calls: Any = None
    """For a device: the state up to which only the calls that are repeated have drawn in the last real iteration."""


CallDraws = list[tuple[_Generator, int, torch.Tensor]]
"""Each generator of torch that iterations use, with its seed and its state after a call."""


class Generators:
    """The global generators of Python, of numpy, and of torch on the CPU and on the model's devices."""

    def __init__(self, devices: Iterable[torch.device]) -> None:
        self.of_devices = [_of_torch(one) for one in map(_default_generator, devices) if one is not None]
        """These have a small state, so they are read in each iteration."""
        self._all = [
            _of_torch(torch.default_generator),
            _Generator(random.getstate, random.setstate, operator.eq),
            _Generator(np.random.get_state, np.random.set_state, _are_equal_in_numpy),
        ]
        self._own: list[Any] = []
        self._used: list[_Generator] = []
        self._recorded: list[_Generator] = []
        self._rewound: list[_Generator] = []
        self._drawn_on_devices: list[_Generator] = []
        self._recordings = self._seed = 0
        self._is_recording = False
        self.can_rewind = False
        """Whether the last real iteration was recorded."""

    def add(self, own: OwnGenerator) -> None:
        """Include a generator of the script, from which each iteration draws."""
        if any(own.generator is one for one in self._own):
            return
        self._own.append(own.generator)
        of_torch = own.generator if isinstance(own.generator, torch.Generator) else None
        generator = _Generator(own.read, own.write, own.are_equal, of_torch)
        self._all, self._used, self.can_rewind = [*self._all, generator], [*self._used, generator], False

    def probe_again(self) -> None:
        """Read all generators in the next iterations, as one may have begun to be used."""
        self._recordings = 0

    def record(self) -> None:
        """Begin an iteration whose draws the next dry ones repeat."""
        self._recordings += 1
        probes = self._recordings <= FIRST_PROBES or not self._recordings % PROBE_EVERY
        self._recorded, self.can_rewind = self._all if probes else self._used, True
        self._seed = torch.default_generator.initial_seed()
        for generator in self._recorded:
            generator.start = generator.read()
        for generator in self.of_devices:
            generator.start = generator.after_calls = generator.read()
        self._is_recording = True

    def rewind(self) -> None:
        """Begin a dry iteration."""
        self._rewound = self._used + self._drawn_on_devices
        for generator in self._rewound:
            generator.present = generator.read()
            generator.write(generator.start)

    def end(self) -> None:
        """End the present iteration, if one has begun."""
        # A dry iteration that does not set that seed, too, would go back to the numbers from before it.
        if (
            self._recorded or (self._is_recording and self.of_devices)
        ) and torch.default_generator.initial_seed() != self._seed:
            self.can_rewind = False
        for generator in self._recorded:
            generator.end = generator.read()
            if generator not in self._used and not generator.are_equal(generator.start, generator.end):
                self._used = [*self._used, generator]
        if self._is_recording and self.of_devices:
            for generator in self.of_devices:
                generator.end = generator.read()
            self._drawn_on_devices = [one for one in self.of_devices if not torch.equal(one.after_calls, one.end)]
        self._is_recording = False
        for generator in self._rewound:
            state = generator.read()
            if generator.are_equal(state, generator.end) or generator.are_equal(state, generator.start):
                generator.write(generator.present)
        self._recorded = self._rewound = []

    def before_call(self) -> list[torch.Tensor]:
        """Return the states of the devices' generators, for `after_call`."""
        return [generator.read() for generator in self.of_devices]

    def after_call(self, before: Sequence[torch.Tensor]) -> CallDraws:
        """Return what `skip_call` needs to pass over the draws of the call that has just ended, such as dropout's."""
        draws = [(used, one.initial_seed(), one.get_state()) for used in self._used if (one := used.of_torch)]
        for generator, earlier in zip(self.of_devices, before, strict=True):
            assert generator.of_torch is not None, "it is a device's"
            if not torch.equal(earlier, state := generator.read()):
                draws.append((generator, generator.of_torch.initial_seed(), state))
                if self._is_recording and torch.equal(earlier, generator.after_calls):
                    generator.after_calls = state
        return draws

    def skip_call(self, draws: CallDraws) -> None:
        for generator, seed, state in draws:
            is_set = generator not in self.of_devices or generator in self._drawn_on_devices
            if is_set and generator.of_torch is not None and generator.of_torch.initial_seed() == seed:
                generator.write(state)


def _of_torch(generator: torch.Generator) -> _Generator:
    return _Generator(generator.get_state, generator.set_state, torch.equal, generator)


def _default_generator(device: torch.device) -> torch.Generator | None:
    generators = getattr(torch.get_device_module(device), "default_generators", ())
    return generators[device.index or 0] if generators else None


def _are_equal_in_numpy(one: Any, other: Any) -> bool:
    if isinstance(one, tuple) and isinstance(other, tuple):
        return bool(one[2:] == other[2:] and np.array_equal(one[1], other[1]))
    return repr(one) == repr(other)  # the script has chosen another bit generator
