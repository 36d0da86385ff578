"""Run a node of an installed adpsgd-node through its command line and status page, without importing it."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import pwd
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from pythons.environment import LOG_LINES, Failure

__all__ = ["InstalledNode"]

PATIENCE_S = 300.0
"""Limit of a wait: far more than needed, because the machine may be busy."""
POLL_INTERVAL_S = 0.1
Status = dict[str, Any]


class InstalledNode:
    """One machine of README: a home folder, in which commands of an environment are typed."""

    def __init__(
        self, home: Path, path: str, user: pwd.struct_passwd | None, further: Mapping[str, str] | None = None
    ) -> None:
        """Create the folder `home`.

        path: the environment's PATH. user: who types the commands; None: this process's user. further: more variables.
        """
        self.home = home
        self._process: subprocess.Popen[bytes] | None = None
        self._status: Status = {}
        variables = {"PATH": path, "HOME": str(home), "XDG_RUNTIME_DIR": str(home), "OMP_NUM_THREADS": "1"}
        variables |= further or {}
        self._options: dict[str, Any] = {"cwd": home, "env": variables, "stdin": subprocess.DEVNULL}
        home.mkdir(mode=0o700)
        if user:
            os.chown(home, user.pw_uid, user.pw_gid)
            self._options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}

    def type(self, *command: str, limit_s: float = PATIENCE_S) -> str:
        """Run a command to its end, and return its output. Raises `Failure`."""
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=limit_s, **self._options)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise Failure(f"{' '.join(command)}: {error}") from None
        if done.returncode:
            raise Failure(f"{' '.join(command)} ended with exit code {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def start(self, *arguments: str) -> Status:
        """Start `adpsgd-node up` on free ports of the loopback, and return the node's first status."""
        earlier = len(self.log())
        command = ["adpsgd-node", "up", "--listen=127.0.0.1:0", "--http=127.0.0.1:0", *arguments]
        with (self.home / "node.log").open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True, **self._options)
        self._wait("its start", lambda: "node is up" in self.log()[earlier:])
        self._status = json.loads(self.type("adpsgd-node", "status", "--json"))
        return self._status

    def wait_for(self, what: str, holds: Callable[[Status], object]) -> Status:
        """Wait until `holds` is true for the node's status, and return that status. Raises `Failure`."""
        self._wait(what, lambda: self._refresh_status() and holds(self._status))
        return self._status

    def status(self) -> Status | None:
        """Return the node's status; None if its status page does not answer."""
        return self._status if self._refresh_status() else None

    def exit_code(self) -> int | None:
        """Return the node's exit code; None while it runs."""
        assert self._process is not None
        return self._process.poll()

    def wait_for_end(self, limit_s: float) -> None:
        """Wait until the node ends. Raises `Failure` unless its exit code is 0."""
        assert self._process is not None
        try:
            code = self._process.wait(limit_s)
        except subprocess.TimeoutExpired:
            raise self.failure(f"has not ended within {limit_s:.0f} s") from None
        if code:
            raise self.failure(f"ended with exit code {code}")

    def kill(self) -> None:
        """Kill daemon and script, as a power cut would, if the node is running."""
        if self._process is None or self._process.poll() is not None:
            return
        script = self._status.get("trainer_pid") if self._status and self._refresh_status() else None
        self._process.kill()
        if script:
            with contextlib.suppress(ProcessLookupError):  # it has ended with its daemon
                os.kill(script, signal.SIGKILL)
        self._process.wait()

    def log(self) -> str:
        """Return what daemon and script have printed, in all their starts."""
        file = self.home / "node.log"
        return file.read_text(errors="replace") if file.exists() else ""

    def failure(self, what: str) -> Failure:
        """Return an error about this node, with the end of its log."""
        last_lines = "\n".join(self.log().splitlines()[-LOG_LINES:])
        return Failure(f"node {self.home.name} {what}; its log ends:\n{last_lines}")

    def _wait(self, what: str, holds: Callable[[], object]) -> None:
        assert self._process is not None
        deadline = time.monotonic() + PATIENCE_S
        while not holds():
            if self._process.poll() is not None:
                raise self.failure(f"ended with exit code {self._process.returncode} before {what}")
            if time.monotonic() > deadline:
                raise self.failure(f"did not get to {what} within {PATIENCE_S:.0f} s")
            time.sleep(POLL_INTERVAL_S)

    def _refresh_status(self) -> bool:
        """Ask the status page, and return whether it has answered."""
        try:
            with contextlib.closing(http.client.HTTPConnection(self._status["http"], timeout=10)) as connection:
                connection.request("GET", "/status")
                self._status = json.load(connection.getresponse())
        except (OSError, ValueError, http.client.HTTPException):
            return False
        return True
