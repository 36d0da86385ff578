"""Look for all signs of state in a few iterations. Usual iterations have no check, and pay nothing for it."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.core.loop.way import Cause
from adpsgd_node.trainer.data.order import length_of
from adpsgd_node.trainer.dry.calls import Site
from adpsgd_node.trainer.dry.computing import Call
from adpsgd_node.trainer.independence.carried_inputs import ComparedInputs, InputsWithLoader, InputsWithoutLoader
from adpsgd_node.trainer.independence.loader_state import LoaderCounts, data_sets_in
from adpsgd_node.trainer.independence.model_state import ModelState
from adpsgd_node.trainer.independence.row_tables import RowTables
from adpsgd_node.trainer.training import Training


class Check:
    """One look at a script's iterations; see `Watcher` in `trainer/dry/iterations.py`."""

    def __init__(
        self, training: Training, steps: Steps, counts: LoaderCounts, found: Callable[[Cause, str], None]
    ) -> None:
        """found: gets a sign, and the name of what has shown it."""
        self._has_seen_real, self._steps = False, steps
        exchanged = training.guard.inventory.exchanged
        self._model = ModelState(
            averaged={(id(entry.owner._buffers), entry.slot) for entry in exchanged if not entry.own},
            device=training.guard.inventory.device,
            found=functools.partial(found, Cause.MODEL_STATE),
        )
        in_inputs, in_table = functools.partial(found, Cause.INPUTS), functools.partial(found, Cause.ROW_TABLE)
        self._counts = counts
        self._inputs: ComparedInputs
        if not (passes := steps.passes).sizes:
            self._inputs = InputsWithoutLoader(lambda: steps.tried + steps.dry, in_inputs)
            self._tables = RowTables(training.optimizers, None, None, 0, in_table)
            self._counts.is_done = True
            return
        counts.check_begins()
        self._inputs = InputsWithLoader(lambda: bool(passes.current and passes.current.held_ahead), in_inputs)
        data, batch = passes.current and passes.current.form.data, passes.shape.batch if passes.shape else 0
        sizes = {size for part in data_sets_in(data) if batch and (size := length_of(part) or 0) > batch}
        self._tables = RowTables(training.optimizers, data, sizes, batch, in_table)

    @property
    def is_done(self) -> bool:
        parts = self._model, self._inputs, self._counts, self._tables
        return self._has_seen_real and all(part.is_done for part in parts)

    def iteration_begins(self, *, is_dry: bool) -> None:
        self._inputs.iteration_begins(is_dry=is_dry)
        self._tables.iteration_ends(self._steps.tried + self._steps.dry)
        if not is_dry:
            self._has_seen_real = True
            self._tables.iteration_begins()

    def call(self, site: Site, call: Call, make: Callable[[], Any]) -> Any:
        self._inputs.note_call(site, call)
        output = self._model.call(site, call, make)
        self._inputs.note_output(output)
        return output

    def load(self, loader: Any, load: Callable[[], Any]) -> Any:
        self._tables.iteration_ends(self._steps.tried + self._steps.dry)
        return self._counts.load(loader, load)
