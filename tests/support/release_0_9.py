"""Run scripts of `tests/released` under version 0.9.0 or under our program, and unpack the files of that release."""

from __future__ import annotations

import functools

from support import release_0_5, release_0_7, release_0_8
from support.release_0_3 import SCRIPTS

__all__ = ["COMMIT", "STORED", "start", "start_script", "unpack", "up_in"]

COMMIT = "271c6821"
STORED = SCRIPTS / "stored" / COMMIT

# The script also sleeps in its dry iterations, so a node that starts a moment later would never catch up.
start = functools.partial(release_0_5.start, commit=COMMIT, options=["--wait-for-nodes=2"])
start_script = functools.partial(release_0_7.start_script, commit=COMMIT)
unpack = functools.partial(release_0_7.unpack, stored=STORED)
up_in = functools.partial(release_0_8.up_in, commit=COMMIT)
