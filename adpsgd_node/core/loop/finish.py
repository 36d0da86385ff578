"""Name the reasons for which a node finishes: it ends its training, and agrees with the others on the run's model."""

from __future__ import annotations

import enum


class FinishReason(enum.Enum):
    """The value completes the sentence "The node finishes, because ..."."""

    ASKED = "the script has called finish(), or has left the node's `with` block"
    LAST_EPOCH = "the last training pass has ended"
    LAST_STEP = "the script's count of steps is at its end, or at that of the run"
    LOOP_LEFT = "the script has left its training loop"
    RUN_ENDED = "the run has ended while the script skips epochs"
    NEXT_TRAINING = "the script goes on to its next training"
    TRAINER_ENDED = "the Trainer has ended its training"
    SCRIPT_ENDED = "the script has ended"
