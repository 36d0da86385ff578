"""Pass a script's requests for an agreement on its epoch's model to the daemon, through shared memory.

The trainer fills in the arguments, and then raises `request`. The daemon fills in the results, and then copies that
number to `answered`. A new request ends the work for the one before it, so a trainer may stop waiting at any time.
"""

from __future__ import annotations

import ctypes
import enum


class Stage(enum.IntEnum):
    """What a trainer asks for."""

    NOTHING = 0
    """Only end the work for the last request."""
    ESTIMATE = 1
    """Set `link_s`, or give a `refusal`."""
    AVERAGE = 2
    """Take part in the round, and set `outcome` and the fields after it. The trainer has published its model."""
    TAKE = 3
    """Put the agreed model in place of the published one. The trainer must wait for this answer, and then load it."""
    VOTE = 4
    """Answer once the votes of early stopping have ended the run."""


class Refusal(enum.IntEnum):
    """Why the daemon does not try."""

    NONE = 0
    NOT_NOW = 1
    """No other node can take part, or this node's model must not reach others at present."""
    BYTES = 2
    """The round would take too much of the budget of bytes."""


class AgreementTable(ctypes.Structure):
    """The trainer writes the fields up to `stops_early`, and the daemon the others."""

    due: int
    """The round of the pass that the script trains; 0 if it means to take part in none."""
    request: int
    stage: int
    round: int
    patience_s: float
    transfer_s: float
    limit_s: float
    saved: int
    """These five are the arguments of `Stage.AVERAGE`; see `Allowance` and `Report`."""
    stops_early: int
    """1 if a plain loop has left the run's training by its early stopping."""

    answered: int
    refusal: int
    link_s: float
    """The time of a transfer, by the speed of exchanges; 0 if that is not known."""
    outcome: int
    waited_s: float
    key: int
    nodes: int
    steps: int
    saved_differently: bytes
    """See `Conclude` and `Place` for these six."""

    _fields_ = (
        *((name, ctypes.c_uint64) for name in ("due", "request", "stage", "round", "saved", "stops_early")),
        *((name, ctypes.c_double) for name in ("patience_s", "transfer_s", "limit_s", "link_s", "waited_s")),
        *((name, ctypes.c_uint64) for name in ("answered", "refusal", "outcome", "key", "nodes", "steps")),
        ("saved_differently", ctypes.c_char * 64),
    )
