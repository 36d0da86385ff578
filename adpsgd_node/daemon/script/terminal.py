"""Let the script read from the terminal that is this process's stdin.

The script runs in a session of its own, so the terminal sends its signals only to the daemon. That is right for Ctrl-C,
at which the node must leave its run before the script ends. But the kernel's job control does not cover the script
either: it could read what the user types for the shell. So a background job does not lend its terminal, and Ctrl-Z
stops the script together with the daemon.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import termios
from collections.abc import Callable, Collection

STDIN = 0
MIN_COLUMNS = 20
"""The least width that a script is told, however long the node's name is."""


def has_terminal() -> bool:
    """Return whether stdin is a terminal, and this process is not a background job of it."""
    if not os.isatty(STDIN):
        return False
    try:
        return os.tcgetpgrp(STDIN) == os.getpgrp()
    except OSError:  # the terminal does not control this session, so there are no background jobs
        return True


def size_variables(prefix_columns: int) -> dict[str, str]:
    """Return the terminal's size as COLUMNS and LINES; nothing if there is no terminal.

    `shutil.get_terminal_size` and progress bars read these when stdout is a pipe, as the script's is.
    prefix_columns: the width of what the node writes before each line of the script.
    """
    with contextlib.suppress(OSError):  # the terminal has been closed
        if has_terminal() and (size := os.get_terminal_size(STDIN)).columns:
            return {"COLUMNS": str(max(MIN_COLUMNS, size.columns - prefix_columns)), "LINES": str(size.lines)}
    return {}


class SharedTerminal:
    """The terminal while one start of the script has it as its stdin. Call `close` after the script's end."""

    def __init__(self, processes: Callable[[], Collection[int]]) -> None:
        """processes: returns the ids of all processes of the script. Raises `termios.error` for a closed terminal."""
        self._modes = termios.tcgetattr(STDIN)
        self.fd = os.dup(STDIN)
        """The descriptor to pass to the script."""
        self._processes = processes
        self._suspends = signal.getsignal(signal.SIGTSTP) is signal.SIG_DFL  # else Ctrl-Z is ignored
        if self._suspends:
            asyncio.get_running_loop().add_signal_handler(signal.SIGTSTP, self._suspend)

    @classmethod
    def open(cls, processes: Callable[[], Collection[int]]) -> SharedTerminal | None:
        """Return the terminal; None if this process has none that its script may read."""
        try:
            return cls(processes) if has_terminal() else None
        except termios.error:  # it has just been closed
            return None

    def close(self) -> None:
        """Restore the terminal's modes: a script that is killed in `getpass` or `pdb` leaves the echo switched off."""
        if self._suspends:
            asyncio.get_running_loop().remove_signal_handler(signal.SIGTSTP)
        os.close(self.fd)
        with contextlib.suppress(termios.error):  # the terminal has been closed
            if has_terminal() and termios.tcgetattr(STDIN) != self._modes:
                termios.tcsetattr(STDIN, termios.TCSANOW, self._modes)

    def _suspend(self) -> None:
        """Stop the script and this process at Ctrl-Z; let the script continue when this process does."""
        loop, processes = asyncio.get_running_loop(), self._processes()
        _signal_all(processes, signal.SIGSTOP)
        loop.remove_signal_handler(signal.SIGTSTP)
        # Returns after `fg` or `bg`. Unlike SIGSTOP, it returns at once if there is no shell that could do that.
        signal.raise_signal(signal.SIGTSTP)
        loop.add_signal_handler(signal.SIGTSTP, self._suspend)
        _signal_all(processes, signal.SIGCONT)


def _signal_all(processes: Collection[int], number: signal.Signals) -> None:
    for pid in processes:
        with contextlib.suppress(ProcessLookupError, PermissionError):  # it has ended, or runs as another user
            os.kill(pid, number)
