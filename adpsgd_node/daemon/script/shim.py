"""Run the script as a child process, and end all processes that it started once the script or the daemon has ended.

`supervise.py` runs this file as a program. It uses only the standard library, so it is small and starts quickly. It
survives when the daemon is killed; when this process is killed, the kernel kills the script.

It is the "subreaper" of its descendants (prctl(2)): each one whose parent ends becomes a child of this process, in
whatever process group or session it is. Only a parent frees the id of its child, so a signal to a child cannot hit an
unrelated process. Control groups would work too, but few users may create one.

    daemon -> shim   ATTACHED | TERMINATE | KILL        end of the stream: the daemon has ended
    shim -> daemon   STARTED pid | REFUSED errno, then ENDED code (negative: the signal that ended the script)
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import sys
import time
from collections.abc import Mapping, Sequence

ATTACHED, TERMINATE, KILL = b"attached", b"terminate", b"kill"
STARTED, REFUSED, ENDED = b"started", b"refused", b"ended"
WORD_BYTES = 64
"""Longest message."""

NOTICE_S = 30.0
"""How long a script that has joined may run on without its daemon: it notices at its next step, and may save its work.
"""
SAVE_S = 10.0
"""Time from SIGTERM to SIGKILL for a script whose daemon has ended."""
TIDY_S = 0.5
"""How long processes that the script left behind may take to end by themselves: some remove shared memory first."""
LEFTOVER_S = 5.0
"""How long to wait for them after SIGKILL: a process stuck in the kernel does not die."""

HARMLESS = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGALRM", "SIGTERM")
"""Signals that may be sent to a whole control group or job: this process ignores them, as they are for the script."""

_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36


class Shim:
    """Runs one script from its start to its end."""

    def __init__(self, control: int) -> None:
        """control: descriptor of the socket to the daemon."""
        self._control = control
        self._prctl = ctypes.CDLL(None).prctl
        self._script = 0
        """The script's process id."""
        self._code: int | None = None
        """The script's exit code, or minus the number of the signal that ended it; None: it runs."""
        self._attached = False
        """Whether the script has joined, so that it notices by itself when the daemon ends."""
        self._due: list[tuple[float, signal.Signals]] = []
        """Signals to send to the script after the daemon's end, each with its time."""
        self._poll = select.poll()

    def run(self, arguments: list[bytes], environment: dict[bytes, bytes], link: int) -> None:
        """Start the script and wait until it and its processes have ended.

        link: the only file descriptor that the script gets besides stdin, stdout and stderr.
        """
        self._prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        woken = self._take_signals()
        self._poll.register(self._control, select.POLLIN)
        self._poll.register(woken, select.POLLIN)
        self._start(arguments, environment)
        os.close(link)  # else the daemon would see no end of the stream when the script closes its copy
        while self._code is None:
            for descriptor, _ in self._poll.poll(self._wait_ms()):
                if descriptor == woken:
                    os.read(woken, 4096)
                else:
                    self._handle_command()
            while self._due and self._due[0][0] <= time.monotonic():
                self._signal(self._due.pop(0)[1])
            self._reap()
        self._end_the_rest(woken)
        self._report(ENDED, self._code)

    def _take_signals(self) -> int:
        """Make signals only wake this process; return a descriptor that becomes readable when one comes."""
        woken, waking = os.pipe()
        os.set_blocking(waking, False)
        signal.set_wakeup_fd(waking, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        for name in HARMLESS:
            number = signal.Signals[name]
            if signal.getsignal(number) is not signal.SIG_IGN:  # the script must inherit ignored signals (nohup)
                signal.signal(number, lambda *_: None)
        return woken

    def _start(self, arguments: list[bytes], environment: dict[bytes, bytes]) -> None:
        """Start the script, and report its process id, or why it cannot be started, to the daemon."""
        shim = os.getpid()
        reading, writing = os.pipe()  # exec closes the script's end, which reports success
        self._script = os.fork()
        if not self._script:
            try:
                os.setsid()
                self._prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
                if os.getppid() == shim:  # else the shim was killed before the line above
                    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them; other programs must not
                        signal.signal(number, signal.SIG_DFL)
                    os.execve(arguments[0], arguments, environment)  # noqa: S606 - the user's own script
            except OSError as error:
                os.write(writing, b"%d" % (error.errno or 0))
            finally:
                os._exit(127)
        os.close(writing)
        problem = os.read(reading, WORD_BYTES)
        os.close(reading)
        if problem:
            self._report(REFUSED, int(problem))
        else:
            self._report(STARTED, self._script)

    def _handle_command(self) -> None:
        """Carry out the daemon's next command, or schedule the script's end if the daemon has ended."""
        try:
            word = os.read(self._control, WORD_BYTES)
        except OSError:  # the daemon has ended with messages unread
            word = b""
        if word == ATTACHED:
            self._attached = True
        elif word == TERMINATE:
            self._signal(signal.SIGTERM)
        elif word == KILL:
            self._signal(signal.SIGKILL)
        else:
            self._poll.unregister(self._control)
            asked = time.monotonic() + (NOTICE_S if self._attached else 0.0)
            self._due = [(asked, signal.SIGTERM), (asked + SAVE_S, signal.SIGKILL)]

    def _wait_ms(self) -> float | None:
        """Return the milliseconds until the next signal of `_due` is to be sent; None: there is none."""
        return max(0.0, self._due[0][0] - time.monotonic()) * 1000 if self._due else None

    def _signal(self, number: signal.Signals) -> None:
        """Send a signal to the script's process group."""
        if self._code is None:  # not reaped, so no other process can have its id
            with contextlib.suppress(ProcessLookupError, PermissionError):  # it has ended, or runs as another user
                os.killpg(self._script, number)

    def _reap(self) -> bool:
        """Reap the children that have ended; return whether any is left."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._script:
                    self._code = os.waitstatus_to_exitcode(ended[1])
        except ChildProcessError:
            return False
        return True

    def _end_the_rest(self, woken: int) -> None:
        """End the processes that the script left behind: they would hold the GPU, ports and shared memory that the next
        attempt needs.
        """
        kill_at = time.monotonic() + TIDY_S
        while self._reap() and (now := time.monotonic()) < kill_at + LEFTOVER_S:
            if now >= kill_at:
                for child in children(os.getpid()):  # their children become ours, and are killed in the next pass
                    with contextlib.suppress(ProcessLookupError, PermissionError):  # ended, or runs as another user
                        os.kill(child, signal.SIGKILL)
            wait = select.poll()
            wait.register(woken, select.POLLIN)
            if wait.poll(max(10.0, (kill_at - now) * 1000)):
                os.read(woken, 4096)

    def _report(self, word: bytes, value: int) -> None:
        """Send the daemon a message."""
        with contextlib.suppress(OSError):  # the daemon has ended
            os.write(self._control, b"%s %d" % (word, value))


def children(parent: int) -> list[int]:
    """Return the process ids of a process's children. Importing psutil would delay each start of the script."""
    found = []
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            with contextlib.suppress(OSError), open(f"/proc/{entry}/stat", "rb") as file:  # it has ended
                if int(file.read().rpartition(b")")[2].split()[1]) == parent:
                    found.append(int(entry))
    return found


def encode_command(arguments: Sequence[str], environment: Mapping[str, str]) -> bytes:
    """Encode a command and its environment as this program reads them from stdin.

    They are not passed as arguments or environment of this program: a search for the script's process, such as `pgrep`,
    would find two.
    """
    parts = [str(len(arguments)), *arguments, *(f"{name}={value}" for name, value in environment.items())]
    return b"\0".join(map(os.fsencode, parts))


def main() -> None:
    """Run the command read from stdin.

    Arguments: the descriptors of the control socket, of the script's socket and, if it gets one, of its terminal.
    """
    control, link, *terminal = map(int, sys.argv[1:])
    os.set_inheritable(control, False)
    count, *parts = sys.stdin.buffer.read().split(b"\0")
    stdin = terminal[0] if terminal else os.open(os.devnull, os.O_RDONLY)
    os.dup2(stdin, 0)
    os.close(stdin)
    variables = (part.partition(b"=") for part in parts[int(count) :])
    Shim(control).run(parts[: int(count)], {name: value for name, _, value in variables}, link)


if __name__ == "__main__":
    main()
