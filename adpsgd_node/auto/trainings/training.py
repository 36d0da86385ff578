"""Hold what belongs to one training of a script, from its join until the script goes on to its next one."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import nn

from adpsgd_node.auto.data.batch_reader import READERS
from adpsgd_node.auto.loops.script_state import TRAINING_LOOPS
from adpsgd_node.auto.saves.missed_epochs import MissedEpochs
from adpsgd_node.auto.saves.saved_models import SAVED
from adpsgd_node.auto.summary import Subject, Summary
from adpsgd_node.auto.trainings.generators import EqualGenerators
from adpsgd_node.auto.trainings.optimizers import TrainingOptimizers
from adpsgd_node.auto.trainings.record_keeper import RecordKeeper
from adpsgd_node.config import script_folder
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.resume.files.file_watch import files_of_next_training
from adpsgd_node.resume.training_folders import TRAINING_FILE, script_folder_of
from adpsgd_node.source.outer_loops import Calls
from adpsgd_node.source.scope import AROUND_TRAINING, WAITING_OPTIMIZERS
from adpsgd_node.trainer.node import Node, announce_epochs, loop_of, when_agreed


class ScriptTraining:
    """What the trainings of plain loops and of Trainers have in common."""

    def __init__(
        self, node: Node, model: nn.Module, subject: Subject, *, origins: Sequence[Calls], settings: str, seed: int
    ) -> None:
        """origins: the calls that have created the optimizers, or have started the Trainer.

        For `settings`, see `RecordKeeper`; for `seed`, see `EqualGenerators`.
        """
        self.node, self.origins = node, origins
        self.loop = loop = loop_of(node)
        self.optimizers = TrainingOptimizers(model, loop.training.optimizers)
        WAITING_OPTIMIZERS.update(map(id, self.optimizers.waiting))
        self.record = RecordKeeper(loop, settings)
        self.generators = EqualGenerators(loop, seed)
        self.is_in_loop: Callable[[], bool] = lambda: False
        """Returns whether the script is inside the plain loop of this training."""
        self.steps: Callable[[], int] = lambda: 0
        """Returns the steps that a plain loop has made, as one machine counts them."""
        self.at_end = contextlib.ExitStack()
        """Is closed by `end`."""
        self._layers = _Layers(model)
        self.exchanged = {id(entry.tensor) for entry in loop.training.guard.inventory.exchanged}
        """The `id` of each tensor that the nodes exchange."""
        SAVED.watch(node, model, set(map(id, model.parameters())) - self.exchanged)
        when_agreed(node, self._agreed)
        if loop.rank.index == 0:
            loop.summarize = Summary(loop, subject).update
            loop.data.pass_watcher = SAVED.missed = MissedEpochs(loop, functools.partial(announce_epochs, node))

    def _agreed(self, _has_loaded: bool) -> None:
        self.record.note_end()
        if not self.generators.are_equal:  # else the script may have set a seed since its loop
            self.generators.make_equal()

    def loop_ended(self, steps: int) -> None:
        """Note that the script has left a plain loop of this training, after so many steps in all."""
        self.generators.loop_ended(steps)
        if self.loop.driver.has_left_loop:
            self._expect_next()

    def trainer_returned(self) -> None:
        if self.loop.steps.detached:
            self.generators.make_equal()
            self._expect_next()

    def end(self) -> None:
        """Agree on this training's model unless that is done, and leave the script alone from here on."""
        with self._layers.restored():
            self.loop.driver.finish(FinishReason.NEXT_TRAINING)
        self.loop.release()
        self.at_end.close()
        SAVED.training_ended()
        READERS.training_ended()
        AROUND_TRAINING.clear()
        WAITING_OPTIMIZERS.clear()
        TRAINING_LOOPS.clear()
        self._expect_next()

    def _expect_next(self) -> None:
        """Protect the files of the next training if an earlier start has begun it, as its setup may clear them."""
        if (first := script_folder()) is None:
            return
        if ((folder := script_folder_of(first, self.loop.host.number + 1)) / TRAINING_FILE).exists():
            self.loop.memory.training_ended()
            files_of_next_training(folder)


class _Layers:
    """Remembers the layers and parameters that a model had when the node joined.

    A second stage of training often replaces the model's head, but the nodes must agree on the model as it was.
    """

    def __init__(self, model: nn.Module) -> None:
        tables = (table for module in model.modules() for table in (module._modules, module._parameters))
        self._tables: list[tuple[dict[str, Any], dict[str, Any]]] = [(table, dict(table)) for table in tables]

    @contextlib.contextmanager
    def restored(self) -> Iterator[None]:
        """Give the model its earlier layers for the duration of a `with` block, in which the node can finish."""
        present = [(table, dict(table)) for table, _ in self._tables]
        _fill(self._tables)
        try:
            yield
        finally:
            _fill(present)


def _fill(tables: list[tuple[dict[str, Any], dict[str, Any]]]) -> None:
    for table, entries in tables:
        table.clear()
        table.update(entries)
