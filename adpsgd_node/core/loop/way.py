"""Name the reasons for which a run shares only its backward passes.

Nodes share a script's iterations in one of two *ways*. Usually a dry iteration *repeats* the last real one. That is
wrong if an iteration leaves state behind which later training reads. In the other way, *backward only*, each node loads
every batch and computes every forward pass. A run that has gone over to that way never goes back.
"""

from __future__ import annotations

import enum


class Cause(enum.IntEnum):
    """Why a run shares only its backward passes. If nodes have found different causes, the larger value is kept."""

    NONE = 0
    """Dry iterations repeat the last real one."""
    FIXED_ORDER = 1
    OPTION = 2
    INPUTS = 3
    MODEL_STATE = 4
    LOADER_COUNT = 5
    ROW_TABLE = 6
    ERROR = 7
    EXIT = 8

    @property
    def reason(self) -> str:
        """A clause for the user."""
        return _REASONS[self]


_REASONS = {
    Cause.NONE: "no iteration was seen to leave state behind",
    Cause.FIXED_ORDER: "the loader reads the project's own data set in order, which may expect each index",
    Cause.OPTION: "a node was started with --compute-calls",
    Cause.INPUTS: "the model gets other inputs for the same batch, as with a hidden state from the batch before",
    Cause.MODEL_STATE: "the model's result depends on what its last call has changed",
    Cause.LOADER_COUNT: "loading a batch raises a counter of the collator or the data set",
    Cause.ROW_TABLE: "an iteration writes into a table that has an entry for each row",
    Cause.ERROR: "the script has failed in a repeated iteration",
    Cause.EXIT: "the script was about to leave its loop because of a repeated value",
}
