"""Decide whether a failed script is worth restarting: only if its error may be gone at the next start.

A lost connection, a full GPU or a lack of memory may be gone. A missing module, a wrong option or a mistake in the
script's code is not. Before the script joins, its node knows only its output: the last line of a traceback names the
error.
"""

from __future__ import annotations

import re

from adpsgd_node.daemon.script.script_output import LineSink
from adpsgd_node.errors import ConfigError
from adpsgd_node.telemetry.output import Channel

UNCAUGHT, USAGE = 1, 2
"""Exit codes of Python after an uncaught exception, and of `argparse` after invalid options."""
MAX_ERROR_LENGTH = 200
"""Longest error text quoted in a message."""
MAX_FOLLOWING = 30
"""Most lines after a traceback that still belong to the script's end; after more, the script must have run on."""

MISTAKES = frozenset(
    {
        *("SyntaxError", "IndentationError", "TabError", "ImportError", "ModuleNotFoundError"),
        *("NameError", "UnboundLocalError", "AttributeError", "TypeError", "NotImplementedError"),
        *("ConfigError", "ModelError", "SchemaMismatchError", "DataMismatchError"),
    }
)
"""Errors in the script's code, its installation or its options, which a restart does not fix."""

_WHEN_TERMINAL = "its stdin is the terminal only if `adpsgd-node up` runs one node in the foreground of a terminal"
TERMINAL_ERRORS = {
    "EOFError: EOF when reading a line": f"the script waits for an answer, but gets none: {_WHEN_TERMINAL}. Start it "
    "that way, or remove the call of input()",
    "bdb.BdbQuit": f"the script's debugger was quit, or got no input: {_WHEN_TERMINAL}. Start it that way, or remove "
    "the breakpoint",
}
"""Errors of a script that wants a terminal, each with what to do. A restart would only ask the same again."""
_NO_TERMINAL = "OSError: [Errno 25] Inappropriate ioctl for device"

MISSING_FILE = "FileNotFoundError"
"""Not matched against `_MAY_PASS`: its text has a path, which may contain any word."""

_RANK = re.compile(rb"(\[rank ?\d+\]:? )+")
"""What torch and `--ranks` put before the lines of a rank."""
_LAUNCHER = re.compile(rb"[EW]\d{4} .*torch/distributed/elastic/|.*(ChildFailed|CalledProcess)Error")
"""What torchrun and `accelerate launch` write once a rank has failed; that rank's own error says why."""
_ERROR = re.compile(
    rb"(?:\x1b\[[0-9;]*m)*((?:[A-Za-z_]\w*\.)*[A-Z]\w*(?:Error|Exception|Quit))(?:\x1b\[[0-9;]*m)*(?::|$)"
)
"""The start of a traceback's last line, which may be colored."""
_COLOR = re.compile(r"\x1b\[[0-9;]*m")
_MAY_PASS = re.compile(
    r"connect|network|time.?out|timed out|http|ssl|socket|name resolution|gaierror|reset by peer|broken ?pipe"
    r"|memory|cuda|nccl|cudnn|device|driver|temporar|unavailable|too many|rate limit|lock|stale|input/output"
    r"|no space|quota|daemonlost|peerlost|joinerror|^oserror|^ioerror",
    re.IGNORECASE,
)
"""Words in errors that come from outside the script, and so may be gone at the next start."""


class ErrorLine:
    """Forwards a script's output, and remembers the error of the last traceback if the output ends with it."""

    def __init__(self, sink: LineSink, *, launched: bool = False) -> None:
        """launched: whether a launcher starts the script, and so writes errors of its own."""
        self.text = ""
        """The last line of that traceback; empty: the output does not end with one. Of several ranks, the first's."""
        self.rank_killed = False
        """Whether torchrun has reported a rank that was ended by SIGKILL."""
        self._launched = launched
        self._launcher_ends = False
        """Whether a launcher has begun to report the end of the ranks."""
        self._launcher_kills = False
        """Whether torchrun has sent SIGKILL to a rank that did not end at SIGTERM."""
        self._followed = 0
        """Lines on stderr since that error."""
        self._sink = sink

    def write(self, channel: Channel, line: bytes) -> None:
        """Pass on a line, and note whether it names the error of a traceback."""
        if channel is Channel.ERROR:
            self._note(line)
        self._sink.write(channel, line)

    def _note(self, line: bytes) -> None:
        """Note whether a line on stderr names an error, or shows that the script has run on after the last one."""
        if self._launched:
            self._note_kill(line)
        plain = _RANK.sub(b"", line, count=1)
        if self._launched and _LAUNCHER.match(line):
            self._launcher_ends = True
        elif _ERROR.match(plain) and not self._launcher_ends:
            if plain == line or not self.text:  # other ranks fail because the first has
                text = _COLOR.sub("", plain.decode("utf-8", "replace"))
                self.text = text if len(text) <= MAX_ERROR_LENGTH else f"{text[: MAX_ERROR_LENGTH - 3]}..."
            self._followed = 0
        elif not self._launcher_ends:
            self._followed += 1
            if self._followed > MAX_FOLLOWING:
                self.text = ""

    def _note_kill(self, line: bytes) -> None:
        """Note whether a line of torchrun reports a rank that was ended by SIGKILL, but not by torchrun itself.

        Of ranks that end between two of its checks, torchrun names the lowest as failed, which may only have lost its
        connection to the killed one. Its summary lists them all.
        """
        self._launcher_kills |= b"forcefully exiting via" in line
        self.rank_killed |= b"failed (exitcode: -9)" in line or (
            b"exitcode  : -9 " in line and not self._launcher_kills
        )

    def redraw(self, channel: Channel, line: bytes) -> None:
        self._sink.redraw(channel, line)

    def prompt(self, channel: Channel, text: bytes) -> None:
        self._sink.prompt(channel, text)


def ended_with(kind: type[BaseException], code: int | None, error: str) -> bool:
    """Return whether a script has ended with an error of this class. `why_not_restart` explains the other arguments."""
    return code == UNCAUGHT and error.partition(":")[0] == f"{kind.__module__}.{kind.__name__}"


def is_refusal(code: int | None, error: str) -> bool:
    """Return whether the trainer has refused what a script does. A restarted script would do the same again."""
    return ended_with(ConfigError, code, error)


def why_not_restart(code: int | None, error: str, *, attached: bool, stepped: bool) -> str:
    """Return why a failed script would fail again, and what to do; empty when a restart may help.

    code: its exit status; None: a signal ended it. error: last line of its traceback. attached: it had called `join`.
    stepped: it had made a training step.
    """
    if code == UNCAUGHT and error in TERMINAL_ERRORS:
        return TERMINAL_ERRORS[error]
    if code == UNCAUGHT and error == _NO_TERMINAL and not stepped:
        return (
            f"the script takes a pipe for a terminal ({error}): its stdout and stderr lead to the node. For the "
            "terminal's size, call shutil.get_terminal_size() instead of os.get_terminal_size()"
        )
    if stepped and not is_refusal(code, error):
        return ""
    if code == USAGE and not attached:
        return "the script rejects its options or arguments; correct them, then restart the node"
    if code != UNCAUGHT or not error:
        return ""
    kind = error.partition(":")[0].rpartition(".")[2]
    if kind in MISTAKES or not (attached or (_MAY_PASS.search(error) and kind != MISSING_FILE)):
        return f"a restart would fail with the same error ({error}); fix the error, then restart the node"
    return ""
