"""Print what `--auto` has found in a script."""

from __future__ import annotations

import sys


def say(message: str) -> None:
    """Print a line to stderr, above a progress bar of tqdm if the script has one."""
    write = getattr(getattr(sys.modules.get("tqdm"), "tqdm", None), "write", print)
    write(f"adpsgd-node --auto: {message}", file=sys.stderr)
