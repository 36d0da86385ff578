"""Pass a script's requests for an agreed or a kept model to the daemon, through shared memory.

The trainer fills in the arguments, and then raises `request`. The daemon fills in the results, and then copies that
number to `answered`. A new request ends the work for the one before it, so a trainer may stop waiting at any time.
"""

from __future__ import annotations

import ctypes
import enum

from adpsgd_node.core.agreement.message import MAX_LISTED
from adpsgd_node.model_buffer.ordering import OrderedFields


class Stage(enum.IntEnum):
    """What a trainer asks for."""

    NOTHING = 0
    """Only end the work for the last request."""
    ESTIMATE = 1
    """Set `link_s`, or give a `refusal`."""
    AVERAGE = 2
    """Take part in the round, and set `outcome` and the fields after it. The trainer has published its model."""
    TAKE = 3
    """Put the agreed model in place of the published one, which the trainer then loads. Sets `is_done`."""
    VOTE = 4
    """Answer once the votes of early stopping have ended the run."""
    LIST = 5
    """Set `kept` to the models that the scripts of peers have kept."""
    FETCH = 6
    """Copy the one of these that `round` and `kept_steps` name to a file. Sets `is_done`."""
    SHOW = 7
    """Like `TAKE`, for the model in `file`. The trainer must wait for this answer."""
    PUT_BACK = 8
    """Likewise for the node's own model, after `SHOW`."""


class Refusal(enum.IntEnum):
    """Why the daemon does not try."""

    NONE = 0
    NOT_NOW = 1
    """No other node can take part, or this node's model must not reach others at present."""
    BYTES = 2
    """The round would take too much of the budget of bytes."""


class AgreementTable(OrderedFields, ctypes.Structure):
    """The trainer writes the fields up to `stops_early`, and the daemon the others."""

    due: int
    or_later: int
    """The round toward which the script trains, or 0; see `Report`."""
    request: int
    stage: int
    round: int
    patience_s: float
    transfer_s: float
    limit_s: float
    saved: int
    """These five are the arguments of `Stage.AVERAGE`; see `Allowance` and `Report`."""
    interval_steps: int
    """The argument of `Stage.ESTIMATE`: this node's steps since its last try."""
    kept_steps: int
    file: bytes
    stops_early: int
    """1 if a plain loop has left the run's training by its early stopping."""

    was_left: int
    """1 if the scripts had left their loops together, before the run's target, when this node last ended."""
    answered: int
    is_done: int
    kept: ctypes.Array[ctypes.c_uint64]
    """The round and the steps of each model in turn, and zeros after the last."""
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
        *((name, ctypes.c_uint64) for name in ("or_later", "interval_steps", "kept_steps", "was_left", "is_done")),
        ("kept", ctypes.c_uint64 * (2 * MAX_LISTED)),
        ("saved_differently", ctypes.c_char * 64),
        ("file", ctypes.c_char * 48),
    )
