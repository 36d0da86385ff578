"""Keep a join token that was typed in the wrong place out of errors and logs, and say where it belongs."""

from __future__ import annotations

import re
from collections.abc import Sequence

from adpsgd_node.config import JOIN_VARIABLE
from adpsgd_node.errors import ConfigError

_TOKEN = re.compile(r"adpsgd\d+-A[\w-]{24,}")
"""A token, or as much of it as an error quotes. Its first byte, the number of keys, is always encoded as `A`."""
_HINT = (
    f"A join token belongs in front of the command, as in `{JOIN_VARIABLE}=TOKEN adpsgd-node up SCRIPT`, or in a file "
    "that --join names before SCRIPT"
)


def refuse_misplaced_token(arguments: Sequence[str]) -> None:
    """Raise `ConfigError` if an argument of `adpsgd-node` has a token, except for the value of its own `--join`."""
    if not any(map(_TOKEN.search, arguments)):
        return
    from adpsgd_node.daemon.script.typed_command import without_option  # late: most commands need no settings

    others = without_option("--join", arguments[1:]) if arguments[0] in ("up", "run", "doctor") else arguments
    if misplaced := next(filter(_TOKEN.search, others), ""):
        raise ConfigError(hide_token(f"the argument {misplaced!r} is in the wrong place"))


def hide_token(message: str) -> str:
    """Return an error's message without the tokens that it quotes, as from a variable or a file, and with a hint."""
    hidden, count = _TOKEN.subn("adpsgd1-...", message)
    return f"{hidden.rstrip('.')}. {_HINT}" if count else message
