"""Manage one life of a node: a daemon's process and everything that it starts, until they end."""

from __future__ import annotations

import json
import signal
from dataclasses import dataclass
from typing import Any

from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from adpsgd_node.daemon.control.admin import fetch_status
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.ids import NodeId
from adpsgd_node.wire.admin import Status
from chaos.launch import REPORT_FILE, ROUNDING_FILE, VIEW_FILE
from chaos.ledger import identity_in
from chaos.mark import environment_of, processes
from support.node_process import NodeProcess, send_signal

__all__ = ["LIFE", "SLOW_STEPS_FILE", "Life"]

LIFE = "CHAOS_LIFE"
"""Environment variable that identifies all processes of one life, even without their daemon; its value is the
folder."""

SLOW_STEPS_FILE = "slow-steps.txt"
"""Holds the seconds that each slow step of a life took."""

ASK_LIMIT_S = 3.0
FROM_SCRATCH = "starting from this script's initial parameters"
"""The node logs this when it starts a run."""

STARTED_AGAIN = "; it is started again in "
"""The node logs this when its script has failed."""


@dataclass(eq=False, kw_only=True)
class Life(NodeProcess):
    """A started daemon; its folder has everything that is recorded about it."""

    host: int
    number: int
    clock_offset_s: float = 0.0
    """By how many seconds its wall clock was wrong at its start."""
    expected_end: str = ""
    """The fault that has ended it; empty: its end would be unexpected."""
    stopped: bool = False
    slept: bool = False
    """Whether a fault has stopped it for longer than a step may take."""
    script_kills: int = 0
    """How often a fault has killed the script, or one of its ranks."""
    last_status: Status | None = None

    def __str__(self) -> str:
        return f"{self.name} (life {self.number})"

    @property
    def alive(self) -> bool:
        return self.process.poll() is None

    @property
    def exit_code(self) -> int | None:
        return self.process.poll()

    @property
    def ended_in_order(self) -> bool:
        """Whether it has finished the run, or has left it when it was told to."""
        return self.exit_code in (0, UNFINISHED_EXIT_CODE)

    @property
    def identity(self) -> NodeId | None:
        """Name and boot number; None until it has them."""
        return identity_in(self.folder)

    async def ask(self) -> Status | None:
        """Return its current status; None if it does not answer."""
        if not self.alive or self.stopped:
            return None
        try:
            status = self.last_status = await fetch_status(self.socket, ASK_LIMIT_S)
        except AdpsgdError:  # expected: the suite injects faults
            return None
        return status if status.self_member.id == self.identity else None  # an earlier life had the same socket

    def signal_trainer(self, number: signal.Signals) -> None:
        """Send a signal to all processes but the daemon."""
        for pid in self.processes():
            if pid != self.pid:
                send_signal(pid, number)

    def rank(self, number: int) -> int | None:
        """Return the process id of one of the script's ranks; None if it does not run now."""
        return next((pid for pid in self.processes() if environment_of(pid).get("RANK") == str(number)), None)

    def processes(self) -> list[int]:
        """Return the ids of all running processes of this life, also those that its daemon left behind."""
        return [pid for pid in processes() if environment_of(pid).get(LIFE) == str(self.folder)]

    def report(self) -> dict[str, Any]:
        """Return the latest report of its recorder; empty if there is none yet."""
        try:
            content: dict[str, Any] = json.loads((self.folder / REPORT_FILE).read_text())
        except FileNotFoundError:
            return {}
        return content

    def slow_steps_s(self) -> list[float]:
        """Return the seconds that the script's slow steps took."""
        path = self.folder / SLOW_STEPS_FILE
        return [float(line) for line in path.read_text().split()] if path.exists() else []

    def drop_ledger(self) -> None:
        """Delete the sums, which need much space, but keep the report."""
        for path in self.folder.glob("*.f64"):
            path.unlink()
        for name in (VIEW_FILE, ROUNDING_FILE):
            (self.folder / name).unlink(missing_ok=True)

    def errors(self) -> str:
        """Return the last lines in which the node reports an error."""
        wanted = (" ERROR ", "Traceback", "adpsgd-node: ")
        return "; ".join([line for line in self.text().splitlines() if any(word in line for word in wanted)][-3:])

    def script_failures(self) -> int:
        """Return how often the daemon has started the script again."""
        return self.text().count(STARTED_AGAIN)

    def from_scratch(self) -> bool:
        return FROM_SCRATCH in self.text()
