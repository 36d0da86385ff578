"""Provide the number of micro-batches in the next step of a script with gradient accumulation.

The nodes *divide* one machine's step: each computes only a *part* of its micro-batches. The script's side, which is a
framework's callback or `auto/pace`, offers its accumulation, and asks for the part before each step. The daemon
chooses the part.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.model_buffer.header import Header, read_place
from adpsgd_node.trainer.ranks.rank import this_rank
from adpsgd_node.trainer.reporting.warning import inform


class Division:
    """The parts of one script's steps. All ranks make the same calls between the same two steps."""

    def __init__(self, steps: Steps, header: Header, view: Header, wake: Callable[[], None]) -> None:
        """header: where the daemon reads the offer. view: where this rank reads the daemon's choice."""
        self.whole = 0
        """The script's own accumulation; 0 while none is offered."""
        self.part = 0
        """The micro-batches of the step under way, as `next_step` has last returned them."""
        self.forced = 0
        """A part that replaces the daemon's choice, for tests; 0: none."""
        self.why_whole = ""
        """A sentence on why the steps stay whole, although the run would divide them; else empty."""
        self.says_why = True
        """False while the summary of `--auto` is yet to come, which has that sentence."""
        self._steps, self._header, self._view, self._wake = steps, header, view, wake
        header.accumulation = header.own_part = header.has_fixed_steps = 0

    def decline(self, reason: str) -> None:
        """Keep the script's steps whole from here on, and say why, if the run would have divided them."""
        if self.is_on and not getattr(this_rank(), "number", 0):
            self.why_whole = f"each node computes all micro-batches of its steps, instead of a part of them: {reason}"
            if self.says_why:
                inform(self.why_whole)
        if self.whole:
            self.offer(0)

    @property
    def is_on(self) -> bool:
        """Whether the run divides steps at all."""
        return bool(self._view.divides or self.forced)

    def offer(self, whole: int, *, has_fixed_steps: bool = False) -> None:
        """Offer to divide steps of `whole` micro-batches; 0 withdraws the offer. The step under way counts as whole.

        has_fixed_steps: whether the script cannot make more steps than on one machine. It then follows `wanted_mean`.
        """
        self._header.has_fixed_steps = has_fixed_steps
        self.whole = self._header.accumulation = whole
        self._set(whole)

    def wanted(self) -> int:
        """Return the part that the run wants at present. This changes nothing."""
        return math.ceil(self.wanted_mean())

    def wanted_mean(self) -> float:
        """Like `wanted`, but with the fraction that the part of a script with fixed steps may have."""
        part, whole = self.forced or self._view.part, self.whole
        return part if 0 < part < whole and not self._steps.detached else whole

    def next_step(self, part: int = 0) -> int:
        """Fix and return the micro-batches of the next step, and of all steps until the next call.

        part: the part that the script makes; by default, the `wanted` one.
        """
        if (part := part or self.wanted()) != self.part:
            self._set(part)
        return part

    def _set(self, part: int) -> None:
        self.part = self._header.own_part = part
        place = read_place(self._view)
        self._steps.divide(part, self.whole, (place.index + 0.5) / place.count if place else 0.0)
        self._wake()  # the gain depends on the part
