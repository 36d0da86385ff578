"""Notice when the script may be saving a checkpoint of its own, and add that moment to the record of `saves`.

Reading the weights waits for the device, and syncing the record for the disk. So what the node does depends on how sure
it is that the script saves its model:

| the script                                       | the node reads the weights   | it syncs the record   |
|--------------------------------------------------|------------------------------|-----------------------|
| gives weights to `torch.save` or to safetensors  | always                       | always                |
| calls an optimizer's `state_dict`                | within a budget of time      | within another budget |
| writes any other binary file                     | if they have changed         | within that budget    |
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from adpsgd_node.resume.files.file_watch import WATCHED
from adpsgd_node.resume.fingerprint import Fingerprint
from adpsgd_node.resume.model_copy import has_weight, shapes_of
from adpsgd_node.resume.saves import Save, add_save, sync_saves
from adpsgd_node.source.frames import frames

FREE_S, SHARE = 0.2, 0.01
"""Seconds in a budget, and the part of the script's time beyond these. Some scripts read their learning rate by
`state_dict` at each step, or write an image."""


class _Budget:
    """The time that one kind of work may take."""

    def __init__(self) -> None:
        self.spent_s = 0.0
        self._began_s = time.monotonic()

    @property
    def has_time(self) -> bool:
        return self.spent_s <= FREE_S + SHARE * (time.monotonic() - self._began_s)


class SaveWatch:
    """Watches one script while it trains."""

    def __init__(
        self,
        folder: Path,
        fingerprint: Fingerprint,
        place: Callable[[], dict[str, Any]],
        own_steps: Callable[[], int],
        *,
        has_resumed: bool,
        replay_place: Callable[[], dict[str, Any]] = dict,
    ) -> None:
        """folder: the node's `SCRIPT_FOLDER`.

        place: returns the other fields of a `Save`; none if the model has no new training, as during a replay.
        own_steps: returns the steps that the script has made.
        has_resumed: whether the record knows the values with which the script has joined.
        replay_place: returns these fields during a replay. All files of a replay have the same weights, so only a
            save with the optimizer's state is recorded then, which is the one that the script would resume from.
        """
        self._replay_place = replay_place
        self._folder, self._fingerprint, self._place, self._own_steps = folder, fingerprint, place, own_steps
        self._shapes = shapes_of(fingerprint.parameters)
        self._initial = None if has_resumed else fingerprint.at_join
        """Is recorded before the first save, so that these values never pass for training, not even if rounded."""
        self._last: Save | None = None
        self._read_at: object = None
        """The steps, the epochs and the versions of the weights when these were last read."""
        self._is_synced = True
        self._asked_at: int | None = None
        """The script's steps at its last call of an optimizer's `state_dict`."""
        self._pid, self._lock = os.getpid(), threading.RLock()  # scripts also save in threads
        self._reading, self._syncing = _Budget(), _Budget()
        self._undo = contextlib.ExitStack()
        WATCHED.before_save.append(self._on_write)
        self._undo.callback(WATCHED.before_save.remove, self._on_write)
        for optimizer in fingerprint.optimizers:
            with contextlib.suppress(AttributeError):  # a wrapper that has not called the constructor of torch
                self._undo.enter_context(optimizer.register_state_dict_pre_hook(self._on_state_dict))

    def close(self) -> None:
        self._undo.close()

    def _on_write(self, content: object) -> None:
        """Note a file that the script is about to write. content: None if it is not known."""
        is_model = has_weight(content, self._shapes)
        # A script may have put a moving average in place by `data`, which no version shows.
        self._note(self._place(), reads_again=is_model)
        self._sync(always=is_model)

    def _on_state_dict(self, _: object) -> None:
        """Note a state that the script may write only later, or in a way that the node does not see."""
        if any(str(frame.f_globals.get("__name__")).startswith("adpsgd_node.trainer.") for frame in frames()):
            return
        steps = self._own_steps()
        is_in_each_step = self._asked_at is not None and steps == self._asked_at + 1
        self._asked_at = steps
        if not self._reading.has_time or not (place := self._place() or self._replay_place()):
            return
        self._note(place, reads_again=True)
        self._reading.spent_s += self._fingerprint.busy_s
        if is_in_each_step:  # else the script saves, and so waits for its device anyway
            self._reading.spent_s += self._fingerprint.waited_s
        self._sync(always=False)

    def _note(self, place: dict[str, Any], *, reads_again: bool) -> None:
        if os.getpid() != self._pid or not place:
            return
        # `ScriptMemory` warns of a folder that cannot be written.
        with self._lock, contextlib.suppress(OSError):
            # The nodes agree on a model when an epoch ends, and write it to memory that torch does not watch.
            moment = self._own_steps(), place.get("epochs"), place.get("is_in_pass"), self._fingerprint.versions()
            is_known = moment == self._read_at and not reads_again
            digests = self._last if self._last is not None and is_known else self._fingerprint.read()
            save = Save(weights=digests.weights, optimizer=digests.optimizer, **place)
            if (last := self._last) is not None and (last.weights, last.optimizer) == (save.weights, save.optimizer):
                # What other nodes have trained meanwhile is not in these values.
                save = replace(save, steps=last.steps, samples=last.samples, extra=last.extra)
            if self._initial is not None:
                add_save(self._folder, self._initial)
            if save != last:
                add_save(self._folder, save)
                self._is_synced = False
            self._initial, self._last, self._read_at = None, save, moment

    def _sync(self, *, always: bool) -> None:
        """Make the record outlast a power cut. ext4 writes a file that replaces another long before appended lines."""
        if os.getpid() != self._pid:
            return
        with self._lock, contextlib.suppress(OSError):
            if self._is_synced or not (always or self._syncing.has_time):
                return
            began_s = time.monotonic()
            sync_saves(self._folder)
            self._is_synced = True
            if not always:
                self._syncing.spent_s += time.monotonic() - began_s
