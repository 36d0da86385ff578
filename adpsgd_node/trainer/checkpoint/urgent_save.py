"""Save the last state in the middle of a step or an evaluation that would end too late.

Until the optimizer steps, its state and the model are still those of the step before. Python handles a signal in the
main thread between two bytecode instructions, so a long torch operation has to end first.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable
from types import FrameType

from adpsgd_node.model_buffer.header import SAVE_SIGNAL, Header


class UrgentSave:
    """Calls `save` on the signal that the header names, unless the script handles that signal itself."""

    def __init__(self, header: Header, save: Callable[[], None]) -> None:
        self._header = header
        self._save = save
        header.save_signal = 0
        if signal.getsignal(SAVE_SIGNAL) in (signal.SIG_DFL, signal.SIG_IGN):
            with contextlib.suppress(ValueError):  # only the main thread may handle signals
                signal.signal(SAVE_SIGNAL, self._on_signal)
                header.save_signal = SAVE_SIGNAL

    def close(self) -> None:
        """Stop handling the signal; one that still arrives is ignored."""
        if self._header.save_signal:
            self._header.save_signal = 0
            with contextlib.suppress(ValueError):  # not the main thread: the handler stays, and finds nothing to save
                signal.signal(SAVE_SIGNAL, signal.SIG_IGN)

    def _on_signal(self, _number: int, _frame: FrameType | None) -> None:
        self._save()
