"""Start `adpsgd-node` as its command line does, but record it, and let the suite inject faults by signals.

    python launch.py FOLDER CLOCK_OFFSET_S up ...

FOLDER gets the ledger of this life. SIGUSR1 breaks all its streams. SIGUSR2 writes its report to `report.json` there,
as its end does. CLOCK_OFFSET_S is added to the wall clock that this life reads. SIGHUP reads another offset from the
file `clock` in FOLDER, which simulates a step of the clock under a running process.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.exact_view import exact_view

if TYPE_CHECKING:
    from chaos.recorder import Recorder

REPORT_FILE = "report.json"
VIEW_FILE = "view.npy"
"""The node's parameters at the time of its latest report."""
ROUNDING_FILE = "rounding.npy"
"""What the rounding of its sums has added to the node's parameters; written at its end."""
CLOCK_FILE = "clock"
"""Seconds by which the wall clock is wrong from the next SIGHUP on."""
WOKE_FILE = "woke"
"""The monotonic clock's time at the end of a long sleep."""
SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP)


class Launch:
    """One life that is recorded."""

    def __init__(self, folder: Path) -> None:
        from chaos.census import TaskAges
        from chaos.ledger import FileLedger

        self._folder = folder
        self._clock = WrongClock()
        self._ledger = FileLedger(folder)
        self._census = TaskAges(self._woke_s)
        self._recorder: Recorder | None = None
        self._loop: asyncio.AbstractEventLoop
        self._reports = 0

    def made(self, recorder: Recorder) -> None:
        """Use the recorder of the node's engine; called in the node's event loop."""
        self._ledger.name(recorder.identity)
        first, self._recorder = self._recorder is None, recorder  # the boot number may change before the node joins
        self._loop = asyncio.get_running_loop()
        if first:
            self._census.install(self._loop)
        self._on(signal.SIGUSR1, recorder.break_off)
        self._on(signal.SIGUSR2, lambda: self.write(False))
        self._on(signal.SIGHUP, self._step_clock)

    def _on(self, number: signal.Signals, action: Callable[[], None]) -> None:
        """Run `action` in the event loop at a signal.

        The loop's own signal handlers end with the loop, and a late signal would then kill the process.
        """

        def take(*_: object) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed: the node is about to end
                self._loop.call_soon_threadsafe(action)

        self._loop.remove_signal_handler(number)  # the daemon's own handler, which takes SIGHUP for a closed terminal
        signal.signal(number, take)

    def _woke_s(self) -> float:
        path = self._folder / WOKE_FILE
        return float(path.read_text()) if path.exists() else 0.0

    def _step_clock(self) -> None:
        self._clock.offset_s = float((self._folder / CLOCK_FILE).read_text())

    def write(self, final: bool) -> None:
        if self._recorder is None:
            return
        if final:
            np.save(self._folder / ROUNDING_FILE, self._recorder.rounding())
        self._reports += 1
        report = {
            **self._recorder.report(),
            "number": self._reports,
            "final": final,
            # At the final report the loop is closed: tasks that it had to cancel count by their age.
            "hung": self._census.late() if final else self._census.hung(self._loop),
            "begun_s": {} if final else self._census.begun_s(self._loop),
            "viewed": self._write_view(),
            "clock_offset_s": clock_offset_s(),
        }
        partial = self._folder / f"{REPORT_FILE}.partial"
        partial.write_text(json.dumps(report))
        partial.rename(self._folder / REPORT_FILE)

    def _write_view(self) -> bool:
        """Write the current parameters. Returns False if there are none."""
        model_buffer = self._recorder.model_buffer if self._recorder is not None else None
        if model_buffer is None or model_buffer.fd < 0:
            return False
        partial = self._folder / f"{VIEW_FILE}.partial"
        with partial.open("wb") as file:
            np.save(file, exact_view(model_buffer))
        partial.rename(self._folder / VIEW_FILE)
        return True

    def run(self, clock_offset_s: float, arguments: list[str]) -> None:
        from adpsgd_cli.main import main
        from adpsgd_node.config import configure_grpc

        configure_grpc()  # before the recorder imports the engine, as `up` does
        from chaos.recorder import recording

        self._clock.offset_s = clock_offset_s
        install_clock(self._clock)
        sys.argv = ["adpsgd-node", *arguments]
        try:
            with recording(self.made, lambda _: self._ledger):
                main()
        finally:
            for number in SIGNALS:
                signal.signal(number, signal.SIG_IGN)  # a late signal would kill the process while Python shuts down
            self.write(True)


class WrongClock:
    """The module `time`, but with a wall clock that is wrong by `offset_s`, which may change at any time."""

    def __init__(self) -> None:
        self.offset_s = 0.0

    def time(self) -> float:
        return time.time() + self.offset_s

    def time_ns(self) -> int:
        return time.time_ns() + int(self.offset_s * 1e9)

    def __getattr__(self, name: str) -> object:
        return getattr(time, name)


def install_clock(clock: WrongClock) -> None:
    """Make this project's code in this process read `clock`.

    Only this project's: gRPC's Python part converts timeouts to wall-clock times for its C part, which reads the true
    clock.
    """
    import adpsgd_node.daemon.app  # noqa: F401 - imports every module of a daemon

    for name, module in list(sys.modules.items()):
        if name.startswith("adpsgd_") and getattr(module, "time", None) is time:
            module.time = clock


def clock_offset_s() -> float:
    """Return how wrong the wall clock is that the daemon reads for its boot numbers."""
    from adpsgd_node.daemon.membership import identity

    return identity.time.time() - time.time()


def main() -> None:
    folder, offset_s, *arguments = sys.argv[1:]
    for number in SIGNALS:
        signal.signal(number, lambda *_: None)  # they must not end the process before the node handles them
    with contextlib.suppress(KeyboardInterrupt):  # the node was ended by SIGINT: no traceback needed
        Launch(Path(folder)).run(float(offset_s), arguments)


if __name__ == "__main__":
    main()
