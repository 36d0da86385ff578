"""Run a program in a pseudo-terminal, type into it, and record what it shows."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import struct
import subprocess
import sys
import termios
from collections.abc import Mapping, Sequence

from support.patience import Patience, exit_code
from support.readable import readable

__all__ = ["Terminal"]

PATIENCE_S = 60.0

_BEGIN = """
import fcntl, os, sys, termios
os.setsid()
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execvp(sys.argv[1], sys.argv[1:])
"""
"""Starts a program in a new session, with the terminal as its controlling one."""


class Terminal:
    """A program that runs in its own pseudo-terminal."""

    def __init__(
        self, command: Sequence[str], *, columns: int = 80, environment: Mapping[str, str] | None = None, cwd: str = "."
    ) -> None:
        self.text = ""
        """Everything that the program has shown so far."""
        self._leader, inner = os.openpty()
        fcntl.ioctl(inner, termios.TIOCSWINSZ, struct.pack("HHHH", 40, columns, 0, 0))
        variables = {**os.environ, "TERM": "xterm-256color", **(environment or {})}
        for name in ("NO_COLOR", "COLUMNS", "LINES"):
            if name not in (environment or {}):
                variables.pop(name, None)
        self.process = subprocess.Popen(
            [sys.executable, "-c", _BEGIN, *command], stdin=inner, stdout=inner, stderr=inner, env=variables, cwd=cwd
        )
        os.close(inner)

    def rows(self) -> list[str]:
        """Return what still stands on the terminal, after all that was erased; with its colors."""
        rows = [""]
        for part in re.split(r"(\r\n|\r\x1b\[K|\x1b\[A)", self.text):
            if part == "\r\n":
                rows.append("")
            elif part == "\r\x1b[K":
                rows[-1] = ""
            elif part == "\x1b[A":
                assert not rows.pop(), "the cursor has left a row without erasing it"
            else:
                rows[-1] += part
        return rows

    def type(self, text: str) -> None:
        os.write(self._leader, text.encode())

    def until(self, text: str) -> None:
        """Read until the terminal shows `text`."""
        patience = Patience(PATIENCE_S)
        while text not in self.text:
            if patience.is_over():
                raise TimeoutError(f"{text!r} did not come:\n{self.text}")
            assert self._read(), f"the program ended without {text!r}:\n{self.text}"

    def ended(self) -> int:
        """Read until the program ends; return its exit code."""
        patience = Patience(PATIENCE_S)
        while self._read():
            if patience.is_over():
                raise TimeoutError(f"it did not end:\n{self.text}")
        return exit_code(self.process.wait, PATIENCE_S)

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            exit_code(self.process.wait, PATIENCE_S)
        os.close(self._leader)

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _read(self) -> bool:
        """Wait up to a second for output, and read it. Returns False once the program has closed the terminal."""
        if readable(self._leader, 1.0):
            with contextlib.suppress(OSError):  # EIO: the program has closed its end
                self.text += os.read(self._leader, 65536).decode(errors="replace")
                return True
            return False
        return True
