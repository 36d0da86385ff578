"""Record each epoch of a script, and let the restarted script leave these epochs at their first batch.

The *rest* of an epoch is all that follows the request for its first batch: the training pass, the validation, saving
and logging. While the script trains, the node compares its setup before and after each rest:

    for epoch in range(epochs):        `epoch_ended`, for the epoch before: compare the setup
        ...                            this code runs after a restart, too
        for batch in loader:           `first_batch`: read the setup, or leave the epoch
            ...
        validate(), save(), log()

A restarted script leaves an epoch if the rest has changed only plain data, and gets that data instead. So the code
before each pass sees what it saw the first time. The loop's last epoch has no record, and always runs. At the first
epoch that runs, the node checks the setup. If that is not the recorded one, the script starts again, and replays.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch

from adpsgd_node.resume.epochs import content, setup
from adpsgd_node.resume.epochs.record import MAX_RECORD_BYTES, Epoch, EpochRecord, ReplayError
from adpsgd_node.resume.epochs.setup import Finder, Reach, Setup, UnrepeatableError

FREE_S, SHARE = 2.0, 0.02
"""Processor seconds that the comparisons may take, and the part of the script's time beyond these."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochHost:
    """What `TrainedEpochs` needs of the node's loop."""

    folder: Path
    """The node's `SCRIPT_FOLDER`."""
    rank: int
    device: torch.device
    model_digest: Callable[[], object]
    """Returns a value that changes with the model's tensors."""
    plateau_calls: Callable[[], int]
    group_settings: Callable[[], dict[setup.Path, Any]]
    save_loop: Callable[[Epoch, Setup], None]
    """Fills in what the node knows of the loop at an epoch's end. Raises `UnrepeatableError`."""
    load_loop: Callable[[Epoch, Finder], None]


class TrainedEpochs:
    """The epochs of one start of a script."""

    def __init__(self, host: EpochHost) -> None:
        self.record = EpochRecord(host.folder, host.rank)
        self.is_recording = True
        self._host, self._began_s, self._spent_s = host, time.monotonic(), 0.0
        self._open: Epoch | None = None
        """The epoch that is being recorded. It is stored at the next epoch's first batch."""
        self._setup: Setup | None = None
        """The setup at that epoch's first batch; None once the epoch has ended."""
        self._settings: dict[setup.Path, Any] = {}
        self._expected: dict[setup.Path, Any] = {}
        """The settings that the left epochs have changed, until they are checked."""
        self._model: object = None
        self._random: object = None
        self._plateau_calls = 0
        """With `_model` and `_random`: how things were when the last epoch ended."""

    # Recording

    def first_batch(self, epoch: Epoch, reach: Reach | None, *, trains: bool) -> None:
        """Store the epoch before, and begin to record one that runs. Raises `ReplayError` if its setup is wrong.

        reach: None if the epoch has an obstacle. trains: False if the epoch is replayed.
        """
        # The record of the real training is worth more than that of a replay.
        records = self.is_recording and (trains or epoch.number not in self.record.epochs)
        before, self._settings, self._setup = self._settings, {}, None
        if reach is not None and (records or self._open or self._expected):
            with self._reading(epoch):
                self._setup = Setup(reach)
                self._settings = self._setup.settings() | self._host.group_settings()
        self._check(epoch)
        if (last := self._open) is not None:
            with self._reading(last):
                self._complete(last, before)
            self._store(last)
        self._open = epoch if records and self.is_recording else None

    def pass_ended(self) -> None:
        if self._open is not None:
            with self._reading(self._open):
                self._model = self._host.model_digest()

    @contextlib.contextmanager
    def replacing_weights(self) -> Iterator[None]:
        """Enclose a change of the model that is the node's, and so does not count as one by the script."""
        is_unchanged = False
        if self._open is not None:
            with self._reading(self._open):
                is_unchanged = self._model == self._host.model_digest()
        yield
        if is_unchanged:
            self.pass_ended()

    def epoch_ended(self, obstacle: str = "") -> None:
        """Compare the setup with that at the epoch's first batch, unless there is an obstacle anyway."""
        epoch, before, self._setup = self._open, self._setup, None
        if epoch is None or before is None:
            return
        with self._reading(epoch):
            if obstacle:
                raise UnrepeatableError(obstacle)
            epoch.changes = before.changes()
            self._host.save_loop(epoch, before)
            after_pass, self._model, self._random = self._model, self._host.model_digest(), self._random_digest()
            self._plateau_calls = self._host.plateau_calls()
            # A checkpoint from the end of the pass lacks what the script has then done to the model, such as pruning.
            epoch.least_progress += after_pass != self._model

    def _complete(self, epoch: Epoch, before: dict[setup.Path, Any]) -> None:
        """Note what the code before the next pass has done. before: the settings at the epoch's first batch."""
        if epoch.obstacle:
            return
        if (self._model, self._plateau_calls) != (self._host.model_digest(), self._host.plateau_calls()):
            raise UnrepeatableError("the code before its training pass changes the model, or a ReduceLROnPlateau")
        is_random = self._random != self._random_digest()
        changed = ((path, value) for path, value in self._settings.items() if before.get(path, value) != value)
        epoch.next_settings = [(path, None if is_random else value) for path, value in changed]

    def _store(self, epoch: Epoch) -> None:
        if self._spent_s > FREE_S + SHARE * (time.monotonic() - self._began_s):
            self.is_recording, epoch.obstacle = False, "its epochs are too short to be worth recording"
        try:
            if not self.record.add(epoch):
                epoch.changes, epoch.obstacle = [], f"the record of its epochs has reached {MAX_RECORD_BYTES >> 20} MiB"
                self.is_recording = self.record.add(epoch)
        except OSError:  # the node warns of a full disk, and epochs without a record are replayed
            self.is_recording = False

    @contextlib.contextmanager
    def _reading(self, epoch: Epoch) -> Iterator[None]:
        if self._host.device.type == "cuda":  # CUDA spins while it waits, so the script's work would count as ours
            torch.cuda.synchronize(self._host.device)
        began_s = time.thread_time()
        try:
            yield
        except UnrepeatableError as error:
            epoch.changes, epoch.obstacle = [], str(error)
        except Exception as error:  # the script's own objects: what they raise must not end the training
            epoch.changes, epoch.obstacle = [], f"the node cannot read its objects ({type(error).__name__}: {error})"
        self._spent_s += time.thread_time() - began_s

    # Leaving

    def restore(self, number: int, reach: Reach) -> None:
        """Give the script what the rest of an epoch has changed. Raises `ReplayError` if that fails."""
        epoch = self.record.epochs.pop(number)
        self._open = self._setup = None
        try:
            self._host.load_loop(epoch, Finder(reach))
            setup.apply(epoch.changes, Finder(reach), self._host.device)
            self._expected |= {tuple(path): value for path, value in epoch.next_settings}
        except Exception as error:  # the objects are not those of the first time, whatever they raise
            self.fail(epoch, f"its data of epoch {number} cannot be set ({error})")

    def _check(self, epoch: Epoch) -> None:
        expected, self._expected = self._expected, {}
        for path, value in expected.items():
            if value is not None and (found := self._settings.get(path, value)) != value:
                name = setup.name_of(path)
                self.fail(epoch, f"`{name}` was {found} in epoch {epoch.number} without a replay, and not {value}")

    def fail(self, epoch: Epoch, obstacle: str) -> NoReturn:
        """Raise `ReplayError`, and make all later starts of the experiment replay their epochs."""
        with contextlib.suppress(OSError):
            self.record.path.unlink()  # this also works on a full disk
            self.record.add(Epoch(number=0, experiment=epoch.experiment, obstacle=obstacle, has_failed=True))
        raise ReplayError(f"the script must replay its trained epochs, as {obstacle}")

    def _random_digest(self) -> object:
        _, key, position, *_ = np.random.get_state()
        device = self._host.device
        state_of = getattr(getattr(torch, device.type, None), "get_rng_state", None)
        of_device = None if state_of is None else content.digest(state_of(device))
        return random.getstate(), content.digest(key), position, content.digest(torch.default_generator), of_device
