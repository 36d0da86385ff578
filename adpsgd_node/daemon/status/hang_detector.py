"""Watch whether the training script still makes steps; log once when it hangs, and once when it continues.

A slow script must not count as hanging, so its silence is compared with its own usual pace, not with a fixed limit.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.script.process_tree import explain_hang
from adpsgd_node.model_buffer import Header, TrainerState
from adpsgd_node.model_buffer.header import AFTER_LAST_STEP
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.telemetry.metrics import Metrics


class HangDetector:
    """Detects when one node's script hangs, across restarts of the script. Call `update` about once a second."""

    def __init__(self, node: DaemonNode, metrics: Metrics) -> None:
        self.stalled = False
        """Whether the script has made no step for far longer than its steps usually take."""
        self.hang = ""
        """Why the script hangs, as far as the system knows, and what to do; empty when it does not hang."""
        self._node = node
        self._metrics = metrics
        self._log = EventLog("script")
        self._monitor: StepMonitor | None = None
        """Measures the steps of the running script; None: no script should be making steps."""
        self._script = 0
        """Id of the process that `_monitor` measures."""
        self._first_step = 0
        """The last step before the present script."""
        self._no_op_s = 0.0

    def begin(self, step: int) -> None:
        """Record that a script attaches. `step`: number of the last step before."""
        self._first_step = step

    def update(self, now: float, *, steps_wait: bool = False) -> None:
        """Read the script's latest step, and log a change.

        now: event-loop time in seconds. steps_wait: whether the algorithm makes steps wait for other nodes.
        """
        header = self._stepping_header()
        link = self._node.link
        pid = link.pid if link is not None and header is not None else 0
        if pid != self._script or header is None:
            self._script = pid
            self._monitor = None if header is None else StepMonitor(now, self._first_step)
            self._set_stalled(now, stalled=False)
        if header is None or self._monitor is None:
            return
        waits_for_others = header.waiting or (steps_wait and self._node.training.waiting_step)
        # A script that catches up with the run makes only dry steps, which `header.step` does not count.
        catches_up, self._no_op_s = header.no_op_s != self._no_op_s, header.no_op_s
        self._monitor.update(now, header.step, excused=bool(header.awaited or waits_for_others or catches_up))
        self._monitor.update_pause(now, header.pauses, header.usual_pause_s if header.busy else None)
        self._set_stalled(now, stalled=self._monitor.stalled(now))

    def relative_speed(self, now: float) -> float:
        """Return the script's speed relative to its usual one: 1 while it steps as usual, 0 without steps."""
        return self._monitor.relative_speed(now) if self._monitor is not None else 0.0

    def step_age_s(self, now: float) -> float:
        """Return the seconds since the last step; NaN when no script should be making steps."""
        if self._monitor is None:  # also in the moment between a script's start and the next `update`
            return math.nan if self._stepping_header() is None else 0.0
        return self._monitor.step_age_s(now)

    def busy(self, now: float) -> str:
        """Return what the script does instead of steps; empty: it makes steps.

        At the run's end, the other nodes wait only for a busy script. So a pause of the usual length counts then, too,
        and so does any pause after which this node would finish without its script (`KeptResult`).
        """
        if (header := self._stepping_header()) is None:
            return ""
        usual = self._monitor is not None and self._monitor.pauses_as_usual(now)
        is_late = self._node.training.is_waited_for or (usual and self._node.target_reached)
        return header.busy or (AFTER_LAST_STEP if is_late else "")

    def _stepping_header(self) -> Header | None:
        """Return the model buffer's header while a script should be making steps, else None."""
        model_buffer, stepping = self._node.training.model_buffer, self._node.trainer_state is TrainerState.STEPPING
        return model_buffer.header if model_buffer is not None and stepping else None

    def _set_stalled(self, now: float, *, stalled: bool) -> None:
        """Record whether the script hangs; on a change, find out why and log it."""
        if stalled == self.stalled:
            return
        self.stalled, self.hang = stalled, ""
        self._metrics.trainer_stalled(stalled)
        link, monitor = self._node.link, self._monitor
        if monitor is None:
            return  # the script has ended, which is logged elsewhere
        if stalled and link is not None:
            self.hang = explain_hang(link.pid, link.signal)
            advice = (
                "nothing needs to be done"
                if self._node.config.trainer.auto
                else 'put this work into `with node.busy("validation"):`'
            )
            self._log.warning(
                f"the script hangs on {self._node.config.name}: it has made no training step for "
                f"{monitor.silent_s(now):.0f} s; {self.hang}. If it only does other work, such as an unusually long "
                f"validation, {advice}",
                pid=link.pid,
                silent_s=round(monitor.silent_s(now)),
                expected_s=round(monitor.patience_s),
            )
        elif not stalled:
            self._log.notice("the script makes steps again", pid=self._script)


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
    validations: float = 10.0
    """Limit in a pause that the trainer has noticed, as a multiple of the longest earlier one of its kind."""
    first_validation_s: float = 3600.0
    """Limit in the first pause of its kind."""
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
        self._pauses = 0
        self._pause_limit_s = 0.0  # 0: the trainer has noticed no pause

    def update(self, now: float, step: int, *, excused: bool = False) -> None:
        """Record the number of the latest step. excused: the script has a good reason to make none at present."""
        # Time in which this process itself was paused does not count as the script's silence.
        paused_s = max(0.0, now - self._updated_at - self._config.max_gap_s)
        updated_before, self._updated_at = self._updated_at, now
        self._silent_since += paused_s
        self._stepped_at += paused_s
        if step > self._step:
            if self._pause_limit_s:  # a validation says nothing about the pace of steps
                self._silent_since = max(self._silent_since, updated_before)
            self._update_pace(now - self._silent_since, step - self._step)
            self._step, self._stepped_at, self._silent_since = step, now, now
        elif excused:
            self._silent_since = now

    def update_pause(self, now: float, count: int, usual_s: float | None) -> None:
        """Record the pauses that the trainer has noticed, such as validations. Call this after `update`.

        count: how many have begun. usual_s: the usual length of the present one; 0: unknown; None: there is none.
        """
        if count != self._pauses or (usual_s is None and self._pause_limit_s):
            self._pauses, self._silent_since = count, now
        config = self._config
        self._pause_limit_s = 0.0 if usual_s is None else config.validations * usual_s or config.first_validation_s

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
            return max(config.warm_up_s, self._pause_limit_s)
        return max(config.least_s, self._usual_silence_s, self._pause_limit_s)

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
