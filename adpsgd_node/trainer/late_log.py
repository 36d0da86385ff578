"""Pass metrics on to the script's log once they have arrived from a device, so that logging never waits for it."""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple, SupportsFloat

import torch

from adpsgd_node.trainer.device.readback import Readback
from adpsgd_node.trainer.reporting.script_log import ScriptLog, plain_number

MAX_UNDER_WAY = 1024
"""Most calls of `note` whose values have yet to arrive from a device. A further call waits for the oldest."""


class _Note(NamedTuple):
    """The metrics of one call."""

    numbers: dict[str, float]
    """The metrics that were on the host."""
    late: list[str]
    """Names of the metrics in `readback`."""
    readback: Readback


class LateLog:
    """A `ScriptLog` that copies tensors from a device without blocking. Create it in the training thread.

    The script may overwrite a tensor at once, as a CUDA graph does. Its value is logged by the first `poll` after the
    copy has ended.
    """

    def __init__(self, log: ScriptLog) -> None:
        self._log = log
        self.under_way = deque[_Note]()
        """The metrics that have not arrived, the oldest first."""
        self._thread: int | None = threading.get_ident()
        """The thread that polls; None after `close`. Calls by other threads wait for their values."""

    def note(self, values: Mapping[str, SupportsFloat | None]) -> None:
        """Like `ScriptLog.note`, but keep the metrics back while one of them, or an earlier one, is on a device."""
        late = {name: one for name, one in values.items() if isinstance(one, torch.Tensor) and _is_on_device(one)}
        if not (late or self.under_way) or threading.get_ident() != self._thread:
            self._log.note(values)
            return
        numbers = {name: plain_number(name, one) for name, one in values.items() if not (one is None or name in late)}
        self.under_way.append(_Note(numbers, list(late), Readback([one.detach().reshape(1) for one in late.values()])))
        self.poll()

    def poll(self) -> None:
        """Log the values that have arrived. Call it in each step."""
        while self.under_way and (self.under_way[0].readback.has_arrived or len(self.under_way) > MAX_UNDER_WAY):
            self._log_oldest()

    def flush(self) -> None:
        """Wait for the values that are under way, and log them."""
        while self.under_way:
            self._log_oldest()

    def close(self) -> None:
        """Flush, as no step will poll any more; may be called again."""
        self._thread = None
        with contextlib.suppress(RuntimeError):  # the device may be lost, which the script notices by itself
            self.flush()

    def _log_oldest(self) -> None:
        numbers, late, readback = self.under_way.popleft()
        self._log.note({name: one[0] for name, one in zip(late, readback.values(), strict=True)} | numbers)


def _is_on_device(value: torch.Tensor) -> bool:
    """Return whether a tensor is one real number on a device, which `Readback` can bring to the host."""
    if value.is_cpu or value.is_meta or value.numel() != 1:
        return False
    return type(value.data) is torch.Tensor and value.layout is torch.strided and not value.is_complex()
