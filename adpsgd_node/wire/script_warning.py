"""Encode the warnings that the processes of a script send to the daemon that has started them.

They do not travel over the control socket, which only rank 0 has, and only from `join` to `finish`. Each process writes
them to a named pipe beside the daemon's socket instead, as one line of JSON each.
"""

from __future__ import annotations

import enum
import json
import re
import select
from dataclasses import dataclass

from adpsgd_node.errors import WireError

PIPE = "warnings"
"""Name of the pipe, in the folder of the daemon's socket."""
MAX_LINE_BYTES = select.PIPE_BUF
"""Longest encoded warning. Linux writes so many bytes at once, so that the lines of several ranks never mix."""

_NUMBER = re.compile(r"(?<![\w.:/-])\d+(\.\d+)?\b")
"""Matches a number that stands alone, unlike those in `layers.3.bias`, `train.py:12` and `state-1.pt`."""


class Purpose(enum.StrEnum):
    """What the daemon does with a message."""

    SHOW = "show"
    """Log it once."""
    DECISION = "decision"
    """Log it at the level `debug`."""
    SUMMARY = "summary"
    """Keep it for `explain`, in place of the last summary."""


@dataclass(frozen=True, slots=True)
class ScriptWarning:
    """Something that a script's process tells the user."""

    message: str
    options: tuple[str, ...] = ()
    """Options of `adpsgd-node up` that mend what the message is about."""
    calm: bool = False
    """Whether the message only informs, so that it is not shown as a warning."""
    purpose: Purpose = Purpose.SHOW

    @property
    def topic(self) -> str:
        """The text without its numbers, which differ between steps, ranks and restarts. A topic is shown once."""
        return _NUMBER.sub("N", " ".join((self.message, *self.options)))


def encode(warning: ScriptWarning) -> bytes:
    """Return a line of at most `MAX_LINE_BYTES`, for which a long message is cut.

    Raises `WireError` if the options alone are too long.
    """
    message = warning.message[:MAX_LINE_BYTES]
    others = warning.options, warning.calm, warning.purpose
    while len(line := json.dumps([message, *others]).encode() + b"\n") > MAX_LINE_BYTES:
        if len(message) < 100:
            raise WireError(f"the options of a warning are longer than {MAX_LINE_BYTES} bytes")
        message = message[: len(message) * 3 // 4] + "..."
    return line


def decode(line: bytes) -> ScriptWarning:
    """Decode one line. Raises `WireError` if it is not a warning."""
    try:
        fields = json.loads(line) if len(line) <= MAX_LINE_BYTES else None
    except (ValueError, RecursionError):
        fields = None
    match fields:
        case [str(message), list(options), bool(calm), purpose] if message and purpose in list(Purpose):
            if all(isinstance(option, str) for option in options):
                return ScriptWarning(message, tuple(options), calm, Purpose(purpose))
    raise WireError(f"a line of {len(line)} bytes from the script is not a warning")
