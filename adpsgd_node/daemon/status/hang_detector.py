"""Watch whether the training script still makes steps; log once when it hangs, and once when it continues."""

from __future__ import annotations

import math

from adpsgd_node.core.step_monitor import StepMonitor
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.script.hang import explain_hang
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

    def begin(self, step: int) -> None:
        """Record that a script attaches. `step`: number of the last step before."""
        self._first_step = step

    def update(self, now: float) -> None:
        """Read the script's latest step, and log a change. `now`: event-loop time in seconds."""
        header = self._stepping_header()
        link = self._node.link
        pid = link.pid if link is not None and header is not None else 0
        if pid != self._script or header is None:
            self._script = pid
            self._monitor = None if header is None else StepMonitor(now, self._first_step)
            self._set_stalled(now, stalled=False)
        if header is None or self._monitor is None:
            return
        self._monitor.update(now, header.step, excused=bool(header.busy) or self._waits_for_others(header))
        self._set_stalled(now, stalled=self._monitor.stalled(now))

    def relative_speed(self, now: float) -> float:
        """Return the script's speed relative to its usual one: 1 while it steps as usual, 0 without steps."""
        return self._monitor.relative_speed(now) if self._monitor is not None else 0.0

    def step_age_s(self, now: float) -> float:
        """Return the seconds since the last step; NaN when no script should be making steps."""
        return self._monitor.step_age_s(now) if self._monitor is not None else math.nan

    def busy(self, now: float) -> str:
        """Return what the script does instead of steps, as it passed to `node.busy`; empty: it makes steps.

        Once the run has reached its target, the other nodes wait only for a busy script. So a pause of the usual length
        counts then, too: it is probably the validation at the end of an epoch.
        """
        if (header := self._stepping_header()) is None:
            return ""
        usual = self._monitor is not None and self._monitor.pauses_as_usual(now)
        return header.busy or (AFTER_LAST_STEP if usual and self._node.target_reached else "")

    def _waits_for_others(self, header: Header) -> bool:
        """Return whether the algorithm makes the next step wait for other nodes."""
        return bool(header.waiting) or (
            self._node.session.algorithm.steps_wait and bool(self._node.training.waiting_step)
        )

    def _stepping_header(self) -> Header | None:
        """Return the model buffer's header while a script should be making steps, else None."""
        model_buffer = self._node.training.model_buffer
        return (
            model_buffer.header
            if model_buffer is not None and self._node.trainer_state is TrainerState.STEPPING
            else None
        )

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
                f"the script hangs: it has made no training step for {monitor.silent_s(now):.0f} s; {self.hang}. If "
                f"it only does other work, such as validation, {advice}",
                pid=link.pid,
                silent_s=round(monitor.silent_s(now)),
                expected_s=round(monitor.patience_s),
            )
        elif not stalled:
            self._log.notice("the script makes steps again", pid=self._script)
