"""Measure the time of the dry iterations between real ones, and say what takes it if that is much.

A dry iteration lasts until the next one begins, or until the node loads a real batch or makes a real step. So its time
includes the script's own work, such as logging. The daemon counts all of that as lost. Work in every k-th step is not
lost, but it counts with the whole speed-up whenever it falls into a real step, which makes up for that.
"""

from __future__ import annotations

import statistics
from collections import Counter, deque
from collections.abc import Callable, Mapping

import torch

from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.device.marks import Mark, Marker
from adpsgd_node.trainer.reporting.warning import inform

MAX_UNREAD = 1024
"""Most iterations whose end the device has not reached. Further ones are not timed."""
JUDGED_ITERATIONS, JUDGED_S = 50, 10.0
"""The cost is judged after at least so many dry iterations, and so many seconds."""
MAX_KEPT = 1001
"""The usual time of a dry iteration is the median of at most so many. A mean would include the validations."""
MUCH = 0.2
"""The part of a node's time from which dry iterations are worth a line."""
LEAST_S = 0.002
"""A shorter dry iteration is mostly the work of torch and of the node, which the user cannot change."""
NAMED_PART = 0.1
"""A call is named if it takes this part of the dry iterations' time. On a GPU, only its time on the host is known."""


class DryCost:
    """Times the dry iterations of one script. None of its calls waits for the device."""

    def __init__(self, header: Header, device: torch.device, computed_s: Callable[[], Mapping[str, float]]) -> None:
        """computed_s: returns `Calls.computed_s`."""
        self._header = header
        self._marker = Marker(device)
        self._computed_s = computed_s
        self._began: Mark | None = None
        """The start of the present iteration or block, if that is dry."""
        self._iterations = 0
        """The dry iterations that have begun from then on."""
        self._unread = deque[tuple[Mark, Mark, int]]()
        self._times = deque[float](maxlen=MAX_KEPT)
        self._count = 0
        self._since_s: float | None = None
        self._computed_before = Counter[str]()
        """These four describe the iterations since the cost was last judged."""
        self._has_told = False

    def begin(self, *, in_block: bool = False) -> None:
        """Note that a dry iteration begins. in_block: whether to time it together with the dry one before."""
        if in_block and self._began is not None:
            self._iterations += 1
            return
        self.end()
        self._began, self._iterations = self._marker.now(), 1
        if self._since_s is None:
            self._restart(self._began.host_s)

    def end(self) -> None:
        """Note that real work begins."""
        began, self._began = self._began, None
        if began is None:
            return
        if len(self._unread) < MAX_UNREAD:
            self._unread.append((began, self._marker.now(), self._iterations))
        while self._unread and self._unread[0][1].is_reached:
            self._add(*self._unread.popleft())

    def _add(self, began: Mark, ended: Mark, iterations: int) -> None:
        seconds = began.seconds_until(ended)
        self._header.dry_s += seconds
        self._times.append(seconds / iterations)
        self._count += iterations
        assert self._since_s is not None, "see `begin`"
        if self._count >= JUDGED_ITERATIONS and (span_s := ended.host_s - self._since_s) >= JUDGED_S:
            computed_s = Counter(self._computed_s()) - self._computed_before
            line = explain_cost(statistics.median(self._times), self._count, span_s, computed_s)
            if line and not self._has_told:
                self._has_told = True
                inform(line)
            self._restart(ended.host_s)

    def _restart(self, now: float) -> None:
        self._since_s, self._count, self._computed_before = now, 0, Counter(self._computed_s())
        self._times.clear()


def explain_cost(usual_s: float, count: int, span_s: float, computed_s: Mapping[str, float]) -> str:
    """Return a sentence on what makes dry iterations slow; empty if they take little.

    usual_s: the time of one of the `count` dry iterations within `span_s`.
    computed_s: the time of the calls that these had to compute, by the calls' names.
    """
    dry_s = min(span_s, usual_s * count)
    if usual_s < LEAST_S or dry_s < MUCH * span_s:
        return ""
    fact = (
        f"the iterations that other nodes train take {dry_s / span_s:.0%} of this node's time, "
        f"{1000 * usual_s:.0f} ms each, which lowers the speed-up"
    )
    name = max(computed_s, key=computed_s.__getitem__, default="")
    if not name or computed_s[name] < NAMED_PART * dry_s:
        return f"{fact}. That is the script's own work outside the model's calls, such as reading batches or logging"
    part = min(1.0, computed_s[name] / dry_s)
    return f"{fact}. Calls of {name} take {part:.0%} of that, as the node computes them instead of repeating them"
