"""Put together the parts of `status/` that report on a node, and keep them current."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from adpsgd_node.core.membership.event import LoopLagged
from adpsgd_node.daemon.control.http import HttpSources
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.runtime.disk import watch_disks
from adpsgd_node.daemon.runtime.process import pulse
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.daemon.status.curve_feed import CurveFeed
from adpsgd_node.daemon.status.exposition import Exposition
from adpsgd_node.daemon.status.hang_detector import HangDetector
from adpsgd_node.daemon.status.live_line import LiveLine
from adpsgd_node.daemon.status.progress_log import ProgressLog
from adpsgd_node.daemon.status.report import StatusReporter
from adpsgd_node.daemon.status.status_json import to_json
from adpsgd_node.ids import RELEASE
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.resume.training_folders import FIRST
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.telemetry.node_output import NodeOutput
from adpsgd_node.telemetry.node_state import Disk


class Monitoring:
    """A node's status, metrics, progress lines and curves."""

    def __init__(
        self,
        node: DaemonNode,
        metrics: Metrics,
        credentials: Credentials,
        writer: NodeOutput,
        *,
        script: str,
        insecure: bool,
    ) -> None:
        """script: the script's name. insecure: whether everyone who can connect may change the model."""
        self._node = node
        self._metrics = metrics
        self.hang_detector = HangDetector(node, metrics)
        self.report = StatusReporter(
            node,
            self.hang_detector,
            credentials,
            version=RELEASE,
            insecure=insecure,
            started=asyncio.get_running_loop().time(),
            script=script,
        )
        self._exposition = Exposition(node, metrics, credentials, self.report)
        self.progress = ProgressLog(self.report.reading)
        self.live_line = LiveLine(node, self.report, writer)
        self.curves: CurveFeed | None = None
        """Sends curves to a tracker; None: no tracker is configured."""
        self._is_shown = self._is_concluded = False
        """`_is_shown`: whether the script is in this training, or was there last."""

    def start(self, tasks: Tasks) -> None:
        """Start the background tasks."""
        node = self._node
        tasks.start("pulse", pulse(self._pulse))
        if node.number == FIRST:
            self._show()
            folders = {Disk.OUTPUT: node.config.folder, Disk.CHECKPOINTS: node.checkpointing.folder}
            tasks.start("disks", watch_disks(folders, self._metrics.node_state))

    def take_over(self, earlier: Monitoring) -> None:
        """Report on this training from here on, as the script has come here from another one."""
        earlier._is_shown = False
        report = self.report
        report.http_address, report.restarts = earlier.report.http_address, earlier.report.restarts
        report.evidence_collector.take_over(earlier.report.evidence_collector)
        self._show()

    def _show(self) -> None:
        node, self._is_shown = self._node, True
        if node.config.tracker is not None and self.curves is None:
            loop, report = asyncio.get_running_loop(), self.report
            self.curves = CurveFeed(node.config.tracker, node, lambda: report.reading(loop.time()).samples_per_s)
            node.tasks.start("curves", self.curves.run())

    def conclude(self) -> None:
        """Write the last progress and the summary of a training from which the script goes on to its next one."""
        now = asyncio.get_running_loop().time()
        self.progress.conclude(now)
        if not self._is_concluded:
            self.live_line.conclude(now, self._node.run_progress())
        self._is_concluded = True
        if self.curves is not None:
            self.curves.conclude()

    def render_metrics(self) -> bytes:
        """Return the content of `/metrics`."""
        session, now = self._node.session, asyncio.get_running_loop().time()
        return self._exposition.render(now, session.membership.swim, session.engine, session.gain_meter)

    def _pulse(self, lag_s: float) -> None:
        """Check whether the script still trains, and update status and progress. lag_s: how late the loop is."""
        session, now = self._node.session, asyncio.get_running_loop().time()
        session.samples.pulse()
        session.membership.post(LoopLagged(lag_s))
        if not self._is_shown:
            return
        self._metrics.loop_lagged(lag_s)
        self.hang_detector.update(now, steps_wait=session.algorithm.steps_wait)
        self.report.update(now)
        self.progress.update(now)
        self.live_line.update(now, session.membership.swim)


def http_sources(shown: Callable[[], Monitoring]) -> HttpSources:
    """Return what the HTTP server shows. shown: returns the monitoring of the script's present training."""
    loop = asyncio.get_running_loop()
    return HttpSources(
        metrics=lambda: shown().render_metrics(),
        unready=lambda: shown().report.unready(loop.time()),
        status=lambda: shown().report.text(loop.time()),
        status_json=lambda: to_json(shown().report.status(loop.time())),
        history=lambda: shown().report.history(),
        explanation=lambda: shown().report.explanation(loop.time()),
    )
