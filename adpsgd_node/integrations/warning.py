"""Issue the callbacks' warnings so that they read as warnings."""

from __future__ import annotations

import warnings


def warn(message: str) -> None:
    """Issue a `RuntimeWarning` from this file.

    Lightning prints a warning without its category if the path of its file contains "lightning", so that it looks like
    any other line of output. The caller would be Lightning or our callback, and not the script, in any case.
    """
    warnings.warn(message, RuntimeWarning, stacklevel=1)
