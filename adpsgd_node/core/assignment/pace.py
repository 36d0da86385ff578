"""Measure how fast a node trains while it has samples: time without any does not make it slower."""

from __future__ import annotations

HALF_LIFE_S = 20.0
"""A measurement of this age counts half."""
PATIENCE = 2.0
"""A step that takes longer than this many times the last one counts as slower from then on."""


class Pace:
    """The speed of one node, as a mean of its steps that forgets old ones."""

    def __init__(self) -> None:
        self._samples = 0.0
        self._seconds = 0.0
        self._step_s = 0.0
        self._since: float | None = None

    @property
    def known(self) -> bool:
        """Whether a step has ended."""
        return self._seconds > 0

    def begin(self, now: float) -> None:
        """Start measuring: the node has got samples after it had none."""
        self._since = now

    def trained(self, samples: int, now: float, *, more: bool) -> None:
        """Count the samples of a step. more: whether the node has drawn the next ones already."""
        if self._since is not None and now > self._since:
            self._step_s = now - self._since
            weight = 0.5 ** (self._step_s / HALF_LIFE_S)
            self._samples = weight * self._samples + samples
            self._seconds = weight * self._seconds + self._step_s
        self._since = now if more else None

    def elapsed_s(self, now: float) -> float:
        """Return for how long the current step runs, but at most as long as the last one took."""
        return 0.0 if self._since is None else min(now - self._since, self._step_s)

    def speed(self, now: float, samples: int = 0, usual: float = 0.0) -> float:
        """Return the samples per second; 0: not known, as the first step has not ended.

        But if the first step already takes longer than it would at the speed `usual` of other nodes, return the speed
        that this node has at most. samples: number of samples in that step.
        """
        if not self._seconds:
            most = samples / (now - self._since) if self._since is not None and now > self._since else usual
            return most if most < usual else 0.0
        # a step that takes far longer than the last one lowers the speed before it has ended
        late_s = 0.0 if self._since is None else now - self._since - PATIENCE * self._step_s
        return self._samples / (self._seconds + max(0.0, late_s))
