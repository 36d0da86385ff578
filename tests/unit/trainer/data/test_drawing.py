"""A script that waits for samples ends its pass once the run has trained the epoch, as far as it can be ahead."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from adpsgd_node.core.loop.pace import ALLOWED_LEAD
from adpsgd_node.core.loop.passes import Batch, Kind, Ledger, Passes, PassForm, Run
from adpsgd_node.model_buffer.assigned_table import ASSIGNED_TABLE_BYTES, AssignedTable, Supply
from adpsgd_node.trainer.data.assigned_samples import AssignedSamples
from adpsgd_node.trainer.data.drawing import Drawing, Source
from adpsgd_node.trainer.data.order import ALONE, ShuffledOrder

SIZE, BATCH, ACCUMULATION = 320, 4, 4
LEAD = int(ALLOWED_LEAD * ACCUMULATION * BATCH)


def waits_for_samples(progress: int, *, part: int, epochs: int) -> bool:
    """Return whether a script in its first epoch waits for the daemon, although other nodes hold all samples."""
    table = AssignedTable(np.zeros(ASSIGNED_TABLE_BYTES, np.uint8))
    table.append(0, BATCH * ACCUMULATION)
    table.supply = Supply.FLOWING
    assigned = AssignedSamples(table)
    state = SimpleNamespace(run=Run(progress=0, target=epochs * SIZE, steps=0), has_waited=False)

    def pause(_began: float) -> None:
        state.has_waited = True
        table.append(200, 200 + BATCH)

    assigned._pause = pause
    passes = Passes(
        Ledger(use=assigned.use, put_back=assigned.put_back, release=assigned.release, count=lambda _: None)
    )
    passes.add_data(SIZE)
    passes.ends_passes = False
    passes.divide(part, ACCUMULATION)
    order = ShuffledOrder(SIZE, BATCH, "run", ALONE)
    source = Source(
        run=lambda: state.run,
        position=lambda: state.run.progress,
        place=lambda: ALONE,
        assigned=assigned,
        relay=lambda _key, decide: decide(),
    )
    drawing = Drawing(passes, passes.begin(order, PassForm(), state.run), order, source)
    for number in range(ACCUMULATION):
        assert drawing.draw(number) == Batch(Kind.ASSIGNED, (range(number * BATCH, (number + 1) * BATCH),))
        drawing.take()
        passes.backward()
    passes.step(no_op=False)
    state.run = Run(progress=progress, target=epochs * SIZE, steps=1)
    drawing.draw(ACCUMULATION)
    return state.has_waited


@pytest.mark.parametrize(
    ("progress", "part", "epochs", "waits"),
    [
        pytest.param(SIZE - LEAD, 2, 3, False, id="divided steps may lead"),
        pytest.param(SIZE - LEAD - 1, 2, 3, True, id="but only by the allowance"),
        pytest.param(SIZE - 1, 2, 1, True, id="and not at the end of the run"),
        pytest.param(SIZE - 1, ACCUMULATION, 3, True, id="whole steps do not lead"),
        pytest.param(SIZE, ACCUMULATION, 3, False, id="a trained epoch"),
    ],
)
def test_only_a_script_that_divides_its_steps_stops_waiting_before_the_epoch_is_trained(
    progress: int, part: int, epochs: int, waits: bool
) -> None:
    assert waits_for_samples(progress, part=part, epochs=epochs) == waits
