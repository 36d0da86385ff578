"""Notice when the script may be saving a checkpoint of its own, and add that moment to the record of `saves`."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

from adpsgd_node.resume.files.file_watch import WATCHED
from adpsgd_node.resume.fingerprint import Fingerprint
from adpsgd_node.resume.saves import Save, add_save
from adpsgd_node.source.frames import frames

FREE_S, SHARE = 0.2, 0.002
"""Seconds that calls of an optimizer's `state_dict` may cost, and the part of the script's time beyond these. Some
scripts read their learning rate in that way at each step."""


class SaveWatch:
    """Watches one script while it trains."""

    def __init__(
        self, folder: Path, fingerprint: Fingerprint, place: Callable[[], dict[str, int]], *, has_resumed: bool
    ) -> None:
        """folder: the node's `SCRIPT_FOLDER`.

        place: returns the other fields of a `Save`; none if the model has no new training, as during a replay.
        has_resumed: whether the record knows the values with which the script has joined.
        """
        self._folder, self._fingerprint, self._place = folder, fingerprint, place
        self._initial = None if has_resumed else fingerprint.at_join
        """Is recorded before the first save, so that these values never pass for training, not even if rounded."""
        self._last: Save | None = None
        self._pid, self._lock = os.getpid(), threading.RLock()  # scripts also save in threads
        self._began_s, self._spent_s = time.monotonic(), 0.0
        self._undo = contextlib.ExitStack()
        WATCHED.before_save.append(self._note)
        self._undo.callback(WATCHED.before_save.remove, self._note)
        for optimizer in fingerprint.optimizers:
            with contextlib.suppress(AttributeError):  # a wrapper that has not called the constructor of torch
                self._undo.enter_context(optimizer.register_state_dict_pre_hook(self._on_state_dict))

    def close(self) -> None:
        self._undo.close()

    def _on_state_dict(self, _: object) -> None:
        """Note a state that the script may write only later, or in a way that the node does not see."""
        began_s = time.monotonic()
        modules = (str(frame.f_globals.get("__name__")) for frame in frames())
        has_time = self._spent_s <= FREE_S + SHARE * (began_s - self._began_s)
        if has_time and not any(module.startswith("adpsgd_node.trainer.") for module in modules):
            self._note()
            self._spent_s += time.monotonic() - began_s

    def _note(self) -> None:
        if os.getpid() != self._pid or not (place := self._place()):
            return
        # `ScriptMemory` warns of a folder that cannot be written.
        with self._lock, contextlib.suppress(OSError):
            digests = self._fingerprint.read()
            save = Save(weights=digests.weights, optimizer=digests.optimizer, **place)
            if self._initial is not None:
                add_save(self._folder, self._initial)
            if save != self._last:
                add_save(self._folder, save)
            self._initial, self._last = None, save
