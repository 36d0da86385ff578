"""Distinguish a script that hangs from a slow one, by comparing its silence with its usual pace."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class StepMonitorConfig:
    """How long a script may be silent. The longest of these limits applies."""

    least_s: float = 60.0
    """Limit in seconds, however fast its steps are."""
    steps: float = 10.0
    """Limit as a multiple of the usual time between two steps."""
    pauses: float = 2.0
    """Limit as a multiple of the longest pause so far, such as a validation at the end of an epoch."""
    max_pause_s: float = 1800.0
    """A longer pause counts as one of this length, as it may have been a hang that somebody ended."""
    warm_up_s: float = 900.0
    """Limit before step `warm_up_steps`, as the first steps may compile the model."""
    warm_up_steps: int = 3
    max_gap_s: float = 5.0
    """Time between two calls of `update` beyond this is not counted, as this process itself was paused."""


class StepMonitor:
    """Watches the steps of one script process. `now` is any monotonic clock in seconds."""

    def __init__(self, now: float, step: int, config: StepMonitorConfig | None = None) -> None:
        """Start when the script may make its first step. step: number of the last step before."""
        self._config = config or StepMonitorConfig()
        self._step = step
        self._steps = 0
        self._updated_at = self._silent_since = self._stepped_at = now
        self._step_s = 0.0  # usual time between two steps; 0: not known yet
        self._longest_pause_s = 0.0

    def update(self, now: float, step: int, *, excused: bool = False) -> None:
        """Record the number of the latest step. excused: the script has a good reason to make none at present."""
        # Time in which this process itself was paused does not count as the script's silence.
        paused_s = max(0.0, now - self._updated_at - self._config.max_gap_s)
        self._updated_at = now
        self._silent_since += paused_s
        self._stepped_at += paused_s
        if step > self._step:
            self._update_pace(now - self._silent_since, step - self._step)
            self._step, self._stepped_at, self._silent_since = step, now, now
        elif excused:
            self._silent_since = now

    def silent_s(self, now: float) -> float:
        """Return the seconds since the last step or excuse."""
        return now - self._silent_since

    def step_age_s(self, now: float) -> float:
        """Return the seconds since the last step, whether excused or not."""
        return now - self._stepped_at

    @property
    def patience_s(self) -> float:
        """How long the script may be silent, in seconds."""
        config = self._config
        if self._steps < config.warm_up_steps:
            return config.warm_up_s
        return max(config.least_s, self._usual_silence_s)

    @property
    def _usual_silence_s(self) -> float:
        """The longest silence that the script's own steps and pauses so far explain, in seconds."""
        config = self._config
        return max(config.steps * self._step_s, config.pauses * min(self._longest_pause_s, config.max_pause_s))

    def pauses_as_usual(self, now: float) -> bool:
        """Return whether the script is silent for no longer than its earlier steps and pauses explain."""
        return self.silent_s(now) <= self._usual_silence_s

    def stalled(self, now: float) -> bool:
        """Return whether the script has been silent for far longer than usual."""
        return self.silent_s(now) > self.patience_s

    def relative_speed(self, now: float) -> float:
        """Return the fraction of its speed that is left: 1 while steps come as usual, towards 0 when none comes."""
        usual_s = max(1.0, self._step_s)
        late_s = now - self._stepped_at - 2 * usual_s
        share = 0.5 ** (late_s / (2 * usual_s)) if late_s > 0 else 1.0
        return share if share > 0.01 else 0.0

    def _update_pace(self, pause_s: float, steps: int) -> None:
        """Update the usual pace. The first steps do not count, as they may have compiled the model."""
        if self._steps >= self._config.warm_up_steps:
            step_s = pause_s / steps
            self._step_s = 0.9 * self._step_s + 0.1 * step_s if self._step_s else step_s
            self._longest_pause_s = max(self._longest_pause_s, pause_s)
        self._steps += steps
