"""Name the files in which a trainer hands its part of a checkpoint to its daemon.

The daemon sets `save_state` in the model buffer's header to the next number. The trainer then writes the file with that
number, complete and synced, or the error file with the reason, and sets `state_saved` to the same number.
"""

from __future__ import annotations

STATE_FILE = "state-{}.pt"
STATE_ERROR_FILE = "state-{}.error"
