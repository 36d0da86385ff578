"""Copy the parts of a model that lies on several devices, with one copy engine for each device."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence

import numpy as np
import numpy.typing as npt
import torch

from adpsgd_node.trainer.device.copy_engine import Copy, CopyEngine, Ticket


def engine_for(
    memory: npt.NDArray[np.uint8],
    devices: Sequence[torch.device],
    make_engine: Callable[[npt.NDArray[np.uint8], torch.device], CopyEngine],
) -> CopyEngine:
    """Return an engine for copies between `memory` and any of `devices`."""
    engines = {}
    with contextlib.ExitStack() as on_error:
        for device in devices:
            engines[device] = make_engine(memory, device)
            on_error.callback(engines[device].close)
        on_error.pop_all()
    return engines[devices[0]] if len(engines) == 1 else EngineGroup(engines)


class _JointTicket(Ticket):
    """The ticket of a batch whose copies run on several devices."""

    def __init__(self, tickets: Sequence[Ticket]) -> None:
        self._tickets = tickets

    def done(self) -> bool:
        return all(ticket.done() for ticket in self._tickets)

    def follow(self) -> None:
        """Make the current stream of each device wait for that device's copies."""
        for ticket in self._tickets:
            ticket.follow()

    def wait(self) -> None:
        for ticket in self._tickets:
            ticket.wait()


class EngineGroup(CopyEngine):
    """Passes each copy to the engine of its device.

    One engine cannot serve two GPUs: torch runs a copy on a stream of the tensor's own GPU, and an event on another
    GPU's stream does not cover it.
    """

    def __init__(self, engines: Mapping[torch.device, CopyEngine]) -> None:
        self._engines = dict(engines)

    def to_device(self, copies: Sequence[Copy]) -> Ticket:
        return _JointTicket([engine.to_device(own) for engine, own in self._by_engine(copies, side=0).items()])

    def to_host(self, copies: Sequence[Copy]) -> Ticket:
        try:
            return _JointTicket([engine.to_host(own) for engine, own in self._by_engine(copies, side=1).items()])
        except RuntimeError:
            # The caller may use the same host memory again, for another device. The copies that have started must not
            # overwrite that.
            self.synchronize()
            raise

    def capturing(self) -> bool:
        return any(engine.capturing() for engine in self._engines.values())

    def synchronize(self) -> None:
        for engine in self._engines.values():
            engine.synchronize()

    def close(self) -> None:
        with contextlib.ExitStack() as closing:  # closes all, even if one device is lost
            for engine in self._engines.values():
                closing.callback(engine.close)

    def _by_engine(self, copies: Sequence[Copy], side: int) -> dict[CopyEngine, list[Copy]]:
        """Sort copies by their engines. side: the index in a `Copy` of the tensor that is on the device."""
        found: dict[CopyEngine, list[Copy]] = {}
        for copy in copies:
            found.setdefault(self._engine_of(copy[side]), []).append(copy)
        return found

    def _engine_of(self, tensor: torch.Tensor) -> CopyEngine:
        return self._engines[tensor.device]
