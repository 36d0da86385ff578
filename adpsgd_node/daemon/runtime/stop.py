"""Handle requests to leave the run: SIGTERM, SIGINT, SIGHUP, SIGUSR1, SIGUSR2 and `adpsgd-node drain`."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable

from adpsgd_node.core.ending.leaving import USUAL_TOTAL_S

SIGNALS = (signal.SIGTERM, signal.SIGINT)
USER_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
"""Signals that are meant for the script. Batch systems such as Slurm send them before a job's time is up."""

SSH_HINT = "this node may end when the ssh connection closes; `adpsgd-node up --detach` starts it in the background"


def ends_with_ssh() -> bool:
    """Return whether this process was started over ssh, without tmux, screen, nohup or Slurm to keep it running."""
    kept = (
        any(map(os.environ.get, ("TMUX", "STY", "SLURM_JOB_ID"))) or signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    )
    return any(map(os.environ.get, ("SSH_CONNECTION", "SSH_TTY"))) and not kept


class Stop:
    """Requests to leave the run.

    The first request starts leaving. The second of the `SIGNALS` skips what is unfinished, and the third kills the
    script. Other requests are not counted: systemd, Slurm and Kubernetes also send their SIGTERM to a node that is
    leaving already, and then wait for its checkpoint.
    """

    def __init__(
        self, timeout_s: float, *, notify: Callable[[], None], kill: Callable[[int], None], same_signal_s: float = 0.0
    ) -> None:
        """timeout_s: time limit for leaving; 0 lets the node choose one. notify: called at each request.

        kill: kills the script at a third signal; it gets the code with which this process then exits.
        same_signal_s: a signal this soon after the first signal counts as the same one. A script that started this
        daemon gets the terminal's signal too, and passes it on.
        """
        self.asked = False
        """Whether this node was told to leave."""
        self.hurried = False
        """Whether a second signal told this node to end at once."""
        self.cause = ""
        """The first request, for the log: a signal's name or a command."""
        self.exit_code = 0
        """Exit code that the signals ask for; 0: none does."""
        self.own_limit_s: Callable[[], float] = lambda: USUAL_TOTAL_S
        """Returns the time limit if the user has given none."""
        self.extension_s = 0.0
        """By how much that limit is longer than the usual one."""
        self._timeout_s = timeout_s
        self._deadline = 0.0
        self._same_signal_s = same_signal_s
        self._first_signal_at: float | None = None
        self._notify = notify
        self._kill = kill

    def watch_signals(self, offer_to_script: Callable[[signal.Signals], bool] = lambda _: False) -> None:
        """Install the signal handlers.

        offer_to_script: passes on one of `USER_SIGNALS` if the script handles it, and returns whether it does.
        """
        loop = asyncio.get_running_loop()
        for number in SIGNALS:
            loop.add_signal_handler(number, self._on_signal, number)
        for number in USER_SIGNALS:
            loop.add_signal_handler(number, self._on_user_signal, number, offer_to_script)
        if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:  # else it is ignored, as under nohup
            loop.add_signal_handler(signal.SIGHUP, self._on_hangup)

    def request(self, timeout_s: float, cause: str) -> float:
        """Start leaving, unless that has begun, and allow `timeout_s` for it (0: the configured time).

        Returns the seconds that remain.
        """
        now = asyncio.get_running_loop().time()
        given_s = timeout_s or self._timeout_s
        if not self.asked:
            limit_s = given_s or self.own_limit_s()
            self.asked, self.cause, self._deadline = True, cause, now + limit_s
            self.extension_s = 0.0 if given_s else limit_s - USUAL_TOTAL_S
            self._notify()
        return max(0.0, self._deadline - now)

    def left_s(self) -> float:
        """Return the seconds left for leaving."""
        return max(0.0, self._deadline - asyncio.get_running_loop().time())

    def _on_hangup(self) -> None:
        """Start leaving. It never counts as a second signal: shell and kernel both send it when a terminal closes."""
        self.request(0.0, signal.SIGHUP.name)

    def _on_user_signal(self, number: signal.Signals, offer_to_script: Callable[[signal.Signals], bool]) -> None:
        """Start leaving unless the script handles the signal. It is only a warning, so it never hurries the node."""
        if not offer_to_script(number):
            self.request(0.0, number.name)

    def _on_signal(self, number: signal.Signals) -> None:
        """Start leaving at the first signal, hurry at the second, kill the script and this process at the third."""
        now = asyncio.get_running_loop().time()
        if self.hurried:
            self._kill(128 + number)
            os._exit(128 + number)
        if self._first_signal_at is None:
            self._first_signal_at = now
            if number == signal.SIGINT:
                self.exit_code = 128 + number
            self.request(0.0, number.name)
        elif now - self._first_signal_at >= self._same_signal_s:
            self.hurried, self.exit_code = True, 128 + number
            self._notify()
