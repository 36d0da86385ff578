"""Adapt messages to an *unchanged script*: one that `--auto` joins to the run, and that has no call of `join`.

Most errors and warnings are written for a script that calls `join` itself, and their advice would make no sense to the
author of an unchanged script. `reworded` adapts them.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator

from adpsgd_node.errors import AdpsgdError

LOOP_LINES = (
    "Write these lines before the training loop: `import adpsgd_node`, "
    "`node = adpsgd_node.join(model, optimizer, adascale=True)` and `loader = node.loader(loader)`, or without a "
    "DataLoader `for step in node.steps(N):` as the loop; after it `node.finish()`"
)
"""The lines with which a plain loop joins the run by itself."""

_MOMENTS = {
    "before join()": "before training begins",
    "after join()": "after training began",
    "at join()": "when training began",
}
"""Phrases that name a moment by `join`, each with its replacement for an unchanged script."""
_CALL = re.compile(r"\bjoin\(|\bnode\.[a-z_]+\b")
"""Matches advice that needs `join` or the node that it returns."""

_lines = ""
"""The lines that this process's script would have to add to join by itself; empty if it does join by itself."""


def callback_lines(framework: str) -> str:
    """Return the lines with which a Trainer of `framework`, "transformers" or "lightning", joins the run by itself."""
    return (
        f"Write `from adpsgd_node.integrations.{framework} import AdpsgdCallback`, and give the Trainer "
        "`callbacks=[AdpsgdCallback(...)]`, which takes the arguments of join()"
    )


def mark_unchanged(lines: str) -> None:
    """Note that `--auto` joins the run for this script.

    lines: how the script could join by itself: `LOOP_LINES`, or the result of `callback_lines`.
    """
    global _lines
    _lines = lines


def is_unchanged() -> bool:
    """Return whether `--auto` has joined for this script."""
    return bool(_lines)


def reworded(message: str) -> str:
    """Return a message in words that fit the script. Rewording the result again changes nothing.

    A script that calls `join` itself gets the message as it is. For an unchanged script, "before join()" becomes
    "before training begins". If the message still advises `join` or a method of the node, the lines that the script
    would have to add are appended.
    """
    if not _lines or _lines in message:
        return message
    for moment, plain in _MOMENTS.items():
        message = message.replace(moment, plain)
    if _CALL.search(message):
        return f"{message.removesuffix('.')}. For that, the script has to join the run by itself. {_lines}"
    return message


@contextlib.contextmanager
def reworded_errors() -> Iterator[None]:
    """Apply `reworded` to an error of adpsgd-node that leaves this block."""
    try:
        yield
    except AdpsgdError as error:
        reword_error(error)
        raise


def reword_error(error: BaseException) -> None:
    """Apply `reworded` to the message of an `AdpsgdError`, in place; leave other errors as they are."""
    if isinstance(error, AdpsgdError) and error.args and isinstance(error.args[0], str):
        error.args = (reworded(error.args[0]), *error.args[1:])
