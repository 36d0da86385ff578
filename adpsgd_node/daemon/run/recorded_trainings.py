"""Read what a node has stored of its script's trainings, and tell which of them a script begins."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from adpsgd_node.checkpoint.data_file import read_data_sums
from adpsgd_node.core.assignment.data_sums import NO_SUMS
from adpsgd_node.core.joining.setup import ROUND, Setup
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.run.experiment import Experiment
from adpsgd_node.errors import CheckpointError, ConfigError
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER
from adpsgd_node.resume.training_folders import FIRST, MAX_NUMBER, TRAINING_FILE, later_numbers, training_folder
from adpsgd_node.resume.training_record import Evidence, TrainingRecord, identify, read_record
from adpsgd_node.wire.trainer import Attach

ALONE_FILE = "alone"
"""An empty file among a training's checkpoints, which says that this node does not share that training."""


class RecordedTrainings:
    """The records in one node's checkpoint folder. All methods access the disk."""

    def __init__(self, config: NodeConfig, checkpoints: Path) -> None:
        """checkpoints: the folder of the first training's checkpoints."""
        self._config = config
        self._checkpoints = checkpoints

    def numbers(self) -> list[int]:
        """Return the numbers of the trainings with which the script has joined, in ascending order."""
        numbers = FIRST, *later_numbers(self._checkpoints)
        return [number for number in numbers if (self._folder(number) / SCRIPT_FOLDER / TRAINING_FILE).exists()]

    def has_later(self) -> bool:
        return any(number != FIRST for number in self.numbers())

    def identify(self, attach: Attach, expected: int, command: Sequence[str]) -> tuple[int, str]:
        """Return the number of the training with which a script joins, and the reason; see `identify`.

        Raises `CheckpointError` or `ConfigError`.
        """
        record = TrainingRecord(origins=list(attach.origins), round=attach.round, settings=attach.settings)
        begun = Evidence(record=record, data=attach.data_sums)
        recorded = {number: self._evidence(number) for number in self.numbers()}
        config = replace(self._config, output=training_folder(self._config.folder, expected))
        is_edited = expected in recorded and bool(Experiment(config, self._checkpoints).changes(command))
        number, why = identify(begun, recorded, expected, is_edited=is_edited, has_resumed=attach.has_resumed)
        if number > MAX_NUMBER:
            raise ConfigError(f"the run has {MAX_NUMBER} trainings: start with --fresh, which deletes nothing")
        return number, why

    def setup(self, number: int) -> Setup:
        """Return the settings with which the script has made a training, and its first one. Raises nothing."""
        with contextlib.suppress(CheckpointError):  # reported when the script begins a training
            own, first = (read_record(self._folder(one) / SCRIPT_FOLDER) for one in (number, FIRST))
            return Setup(settings_of(own.settings, own.round), settings_of(first.settings, first.round))
        return Setup()

    def is_alone(self, number: int) -> bool:
        return (self._folder(number) / ALONE_FILE).exists()

    def mark_alone(self, number: int) -> None:
        """Record that this node makes a training alone. Raises `CheckpointError`."""
        path = self._folder(number) / ALONE_FILE
        try:
            path.touch()
        except OSError as error:
            raise CheckpointError(f"cannot write {path}: {error.strerror}. Check the disk, and start again") from None

    def _evidence(self, number: int) -> Evidence:
        folder, data = self._folder(number), NO_SUMS
        with contextlib.suppress(CheckpointError):  # `DataCheck` reports it
            data = read_data_sums(folder)
        return Evidence(record=read_record(folder / SCRIPT_FOLDER), data=data)

    def _folder(self, number: int) -> Path:
        return training_folder(self._checkpoints, number)


def settings_of(settings: str, round_of_loop: str) -> str:
    """Return what nodes compare of a later training, besides its model and its data."""
    return f"{ROUND}={round_of_loop}; {settings}" if round_of_loop else settings
