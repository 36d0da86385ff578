"""Send a node's curves to a tracker such as wandb. It runs in its own process, so its failures do not stop training."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import math
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict

from adpsgd_node.config import child_environment
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.script.script_output import READ_BYTES, Line, Screen
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.tracking.tracker import NewPoints, Point, TrackedNode, TrackerName

POLL_INTERVAL_S = 1.0
"""Interval at which to read what the script has logged: a curve gets at most one point per second."""
MAX_WAITING_BYTES = 4 << 20
"""Limit of the points that the tracker has not read yet; further ones are dropped."""
WARNING = "warning: "
"""Start of the tracker's output lines that are warnings."""


class CurveFeed:
    """The curves of one node, from its first step to `conclude`."""

    def __init__(self, name: TrackerName, node: DaemonNode, samples_per_s: Callable[[], float]) -> None:
        self._name = name
        self._node = node
        self._samples_per_s = samples_per_s
        self._new = NewPoints()
        """Selects what was not sent yet."""
        self._log = EventLog("tracker")
        self._over = asyncio.Event()
        """Set by `conclude`: nothing more will be logged."""
        self._ended = asyncio.Event()
        """Set once the tracker has ended."""
        self._behind = False
        """Whether points are being dropped, because the tracker is too slow."""

    async def run(self) -> None:
        """Send points until `conclude` is called, then the remaining ones. Ends earlier if the tracker does."""
        try:
            over = False
            while (tracked := self._describe_node()) is None and not over:
                over = await self._wait_for_conclusion()
            if tracked is not None:
                await self._feed(tracked)
        finally:
            self._ended.set()

    def conclude(self) -> None:
        """Send the remaining points and end the tracker, as nothing more will be logged."""
        self._over.set()

    async def wait_until_concluded(self, limit_s: float) -> None:
        """Wait for at most `limit_s` until the tracker has ended; log a warning if it has not.

        The caller then cancels `run`, which kills the tracker.
        """
        try:
            await asyncio.wait_for(self._ended.wait(), limit_s)
        except TimeoutError:
            self._log.warning(
                f"{self._title} did not store the last points in time; some points may be missing in its curves. The "
                "run's model is not affected"
            )

    @property
    def _title(self) -> str:
        """The tracker's name, for the log."""
        return self._name.name.lower()

    async def _wait_for_conclusion(self) -> bool:
        """Wait for the next interval or for `conclude`. Returns whether `conclude` was called."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._over.wait(), POLL_INTERVAL_S)
        return self._over.is_set()

    async def _feed(self, tracked: TrackedNode) -> None:
        """Start the tracker's process and send it the node's points, until `conclude` is called or the process ends."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "adpsgd_node.tracking", self._name.name),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=child_environment(),
            start_new_session=True,  # keeps the terminal's signals away, and allows killing all that it started
        )
        assert process.stdin is not None, "it was asked for"
        assert process.stdout is not None, "it was asked for"
        assert process.stderr is not None, "it was asked for"
        heard = asyncio.gather(
            self._forward_output(process.stdout, self._log_output),
            self._forward_output(process.stderr, self._log.debug),
        )
        try:
            process.stdin.write(_line(asdict(tracked)))
            over = False
            while not over and process.returncode is None:
                over = await self._wait_for_conclusion()
                self._send_points(process.stdin, last=over)
            process.stdin.close()
            if await process.wait() and not over:
                self._log.warning(f"{self._title} has stopped: this node's curves end here, but training goes on")
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)  # the tracker and all that it started
                await process.wait()
            heard.cancel()
            await asyncio.gather(heard, return_exceptions=True)

    def _send_points(self, pipe: asyncio.StreamWriter, *, last: bool) -> None:
        """Send the new points, or drop them if the tracker is too far behind."""
        behind = pipe.transport.get_write_buffer_size() > MAX_WAITING_BYTES
        if behind and not self._behind:
            self._log.warning(f"{self._title} is too slow: its curves will miss some points; training goes on")
        self._behind = behind
        for point in self._points(last):
            if not behind and not pipe.is_closing():
                pipe.write(_line(asdict(point)))

    def _points(self, last: bool) -> list[Point]:
        """Return the points that are due: of what the script has logged, and of this node's own curves."""
        node, model_buffer = self._node, self._node.training.model_buffer
        totals = node.run_progress().totals()
        own = {
            "adpsgd/samples_per_s": self._samples_per_s(),
            "adpsgd/consensus_distance": node.statistics.consensus_distance,
            "adpsgd/run_samples": float(totals.samples),
        }
        known = {name: value for name, value in own.items() if math.isfinite(value)}
        return self._new.update(
            model_buffer.header.logged.entries() if model_buffer else (), totals.steps, known, time.time(), last=last
        )

    def _describe_node(self) -> TrackedNode | None:
        """Describe the node for the tracker; None while its run has not begun.

        The time at which the run began distinguishes runs with the same name.
        """
        node, begun_ms = self._node, self._node.run_store.state.begun_ms
        if not begun_ms:
            return None
        identity = hashlib.sha256(f"{node.run_id}/{node.config.name}/{begun_ms}".encode()).hexdigest()[:16]
        return TrackedNode(run=node.run_id, node=node.config.name, identity=identity, folder=str(node.config.folder))

    async def _forward_output(self, stream: asyncio.StreamReader, say: Callable[[str], None]) -> None:
        """Pass each line that the tracker prints to `say`, until the stream ends."""
        screen, clock = Screen(), asyncio.get_running_loop().time
        while data := await stream.read(READ_BYTES):
            _say_lines(screen.feed(data, clock()), say)
        _say_lines(screen.finish(), say)

    def _log_output(self, line: str) -> None:
        """Log a line of the tracker, as a warning if it is marked as one."""
        text = line.removeprefix(WARNING)
        (self._log.info if text == line else self._log.warning)(f"{self._title}: {text}")


def _say_lines(shown: Sequence[object], say: Callable[[str], None]) -> None:
    """Pass on complete lines, but not the progress bars of the tracker's client."""
    for part in shown:
        if isinstance(part, Line):
            say(part.text.decode(errors="replace"))


def _line(value: dict[str, object]) -> bytes:
    return json.dumps(value).encode() + b"\n"
