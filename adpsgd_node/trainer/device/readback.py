"""Bring a few values from a device to the host, without making the training thread wait for them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from adpsgd_node.trainer.device.copy_engine import has_streams


class Readback:
    """The values that some small tensors have at this point of their devices' queues. They arrive later."""

    def __init__(self, tensors: Sequence[torch.Tensor]) -> None:
        """Start one copy for each device. The tensors must have one dimension."""
        by_device: dict[torch.device, list[torch.Tensor]] = {}
        self._places: list[tuple[torch.device, int, int]] = []
        """For each tensor: its device, and its range in the copy from that device."""
        ends: dict[torch.device, int] = {}
        for tensor in tensors:
            device = tensor.device
            first = ends.get(device, 0)
            ends[device] = first + tensor.numel()
            self._places.append((device, first, ends[device]))
            by_device.setdefault(device, []).append(tensor.float())
        self._copies: dict[torch.device, torch.Tensor] = {}
        self._events: list[Any] = []
        for device, parts in by_device.items():
            queued = has_streams(device)
            self._copies[device] = torch.cat(parts).to("cpu", non_blocking=queued)
            if queued:
                module = torch.get_device_module(device)
                self._events.append(module.Event())
                self._events[-1].record(module.current_stream(device))

    @property
    def has_arrived(self) -> bool:
        """Whether `values` returns at once."""
        return all(event.query() for event in self._events)

    def values(self) -> list[npt.NDArray[np.float64]]:
        """Return the values of each tensor, in the precision of float32. Waits if they have not arrived."""
        if not self.has_arrived:
            for event in self._events:
                event.synchronize()
        arrays = {device: copy.numpy().astype(np.float64) for device, copy in self._copies.items()}
        return [arrays[device][first:last] for device, first, last in self._places]
