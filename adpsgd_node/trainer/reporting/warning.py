"""Show a warning of the script's process to the user, whatever filters the script has set for Python's warnings.

If `adpsgd-node up` has started the script, the daemon logs each warning once (`daemon/script/warning_log.py`).
Otherwise, as in a notebook, it is a `RuntimeWarning`.
"""

from __future__ import annotations

import os
import shlex
import sys
import warnings
from collections.abc import Sequence

from adpsgd_node.config import launched_rank, trainer_socket
from adpsgd_node.errors import WireError
from adpsgd_node.trainer.search import script_level
from adpsgd_node.wire.script_warning import PIPE, Purpose, ScriptWarning, encode


def warn(message: str, *, options: Sequence[str] = ()) -> None:
    """Show a warning. Never waits for the daemon.

    options: options of `adpsgd-node up` that mend what the warning is about, such as `("--steps", "5000")`. A
        sentence with these options, and with the node's whole command if that is known, is added to the message.
    """
    if _send(ScriptWarning(message, tuple(options))):
        return
    if options:
        message += f". Start the nodes with {shlex.join(options)}"
    if _is_muted(message):
        print(f"adpsgd-node: Warning: {message}", file=sys.stderr)
    else:
        warnings.warn(message, RuntimeWarning, stacklevel=script_level())


def inform(message: str) -> None:
    """Show a line about something that needs no action. Never waits for the daemon."""
    if not _send(ScriptWarning(message, calm=True)):
        print(f"adpsgd-node: {message}", file=sys.stderr)


def log_decision(decision: str, evidence: object) -> None:
    """Log a decision with its evidence, which `adpsgd-node up --log-level debug` shows."""
    tell_daemon(Purpose.DECISION, f"{decision}. Evidence: {evidence}")


def tell_daemon(purpose: Purpose, message: str) -> None:
    """Pass a message from rank 0 to the daemon that has started this script, if any. Never waits for the daemon."""
    if launched_rank()[0] == 0:
        _send(ScriptWarning(message, purpose=purpose))


def _send(warning: ScriptWarning) -> bool:
    """Pass a warning to the daemon that has started this script; return False if no daemon takes it."""
    if (socket := trainer_socket()) is None:
        return False
    try:
        pipe = os.open(socket.with_name(PIPE), os.O_WRONLY | os.O_NONBLOCK)
        try:
            os.write(pipe, encode(warning))
        finally:
            os.close(pipe)
    except (OSError, WireError):  # the daemon has ended, or has let the pipe fill up
        return False
    return True


def _is_muted(message: str) -> bool:
    """Return whether a filter hides this warning along with all others. A filter that names its text is respected."""
    for action, text, category, module, _ in warnings.filters:
        if issubclass(RuntimeWarning, category) and module is None and (text is None or text.match(message)):
            return action == "ignore" and text is None
    return False
