"""Show a warning of the script's process to the user."""

from __future__ import annotations

import warnings
from collections.abc import Sequence

from adpsgd_node.trainer.search import script_level


def warn(message: str, *, options: Sequence[str] = ()) -> None:
    """Show a warning.

    options: options of `adpsgd-node up` that mend what the warning is about, such as `("--counter", "step")`.
    """
    advice = f". Start the nodes with {' '.join(options)}" if options else ""
    warnings.warn(message + advice, RuntimeWarning, stacklevel=script_level())
