"""If only backward passes are shared, each node has every batch in one order, and each batch is trained once."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from adpsgd_node.core.loop.way import Cause
from support.watched_script import Outcome, run_script

pytestmark = pytest.mark.extended

SIZE, BATCH, EPOCHS = 98, 4, 3
START = f"""
class Stream(IterableDataset):
    def __iter__(self):
        return iter(range({SIZE}))

class Own(torch.utils.data.Dataset):
    def __len__(self):
        return {SIZE}
    def __getitem__(self, index):
        return index

def ahead(loader):
    held = []
    for batch in loader:
        yield from held
        held = [batch]
    yield from held
"""
LOADERS = {
    "shuffled": f"DataLoader(range({SIZE}), {BATCH}, shuffle=True)",
    "in order": f"DataLoader(range({SIZE}), {BATCH})",
    "with a worker": f"DataLoader(range({SIZE}), {BATCH}, shuffle=True, num_workers=1)",
    "a stream": f"DataLoader(Stream(), {BATCH})",
    "slices": f"torch.arange({SIZE}).split({BATCH})",
}
LOOP = """
loader = {loader}
for epoch in range({epochs}):
    for index, batch in enumerate({read}, 1):
        note(batch.tolist())
        backward(batch)
        if index % {accumulation} == 0 or index == 25:
            update()
"""


def on_nodes(folder: Path, source: str, nodes: int = 2, cause: Cause = Cause.OPTION, **more: bool) -> list[Outcome]:
    return [run_script(folder, START + source, index=at, nodes=nodes, cause=cause, **more) for at in range(nodes)]


def check(nodes: list[Outcome], *, step: int = BATCH) -> None:
    """step: the rows of a step. Here each node begins the run, and its own steps may end the run a step early."""
    batches = EPOCHS * -(-SIZE // BATCH)
    for node in nodes:
        assert (node.notes, len(node.notes), node.warnings) == (nodes[0].notes, batches, [])
        assert node.forwards == batches
        assert len(node.rows) == pytest.approx(EPOCHS * SIZE / len(nodes), rel=0.25)
    assert Counter(row for batch in nodes[0].notes for row in batch) == dict.fromkeys(range(SIZE), EPOCHS)
    trained = Counter(row for node in nodes for row in node.rows)
    assert sum(abs(trained[row] - EPOCHS) for row in range(SIZE)) <= 2 * step * (len(nodes) - 1)


@pytest.mark.parametrize("read", ["loader", "ahead(loader)"])
@pytest.mark.parametrize("loader", LOADERS)
def test_each_batch_is_trained_by_one_node(tmp_path: Path, loader: str, read: str) -> None:
    source = LOOP.format(loader=LOADERS[loader], read=read, epochs=EPOCHS, accumulation=1)
    check(on_nodes(tmp_path, source))


@pytest.mark.parametrize("divides", [False, True])
@pytest.mark.parametrize("read", ["loader", "ahead(loader)"])
def test_each_micro_batch_is_trained_by_one_node(tmp_path: Path, read: str, divides: bool) -> None:
    source = LOOP.format(loader=LOADERS["shuffled"], read=read, epochs=EPOCHS, accumulation=3)
    check(on_nodes(tmp_path, source, divides=divides), step=3 * BATCH)


def test_an_own_data_set_in_order_gets_each_index_without_a_further_start(tmp_path: Path) -> None:
    source = LOOP.format(loader=f"DataLoader(Own(), {BATCH})", read="loader", epochs=EPOCHS, accumulation=1)
    check(on_nodes(tmp_path, source, nodes=3, cause=Cause.NONE))


def test_zipped_loaders_have_all_their_batches(tmp_path: Path) -> None:
    source = f"""
first, second = (DataLoader(list(range({SIZE})), {BATCH}) for _ in range(2))
for epoch in range({EPOCHS}):
    for batch, other in zip(first, second):
        note(other.tolist())
        train(batch)
"""
    check(on_nodes(tmp_path, source))


@pytest.mark.parametrize("before", [0, SIZE + 10 * BATCH])
def test_a_buffer_counts_the_steps_after_those_that_the_run_had_trained(tmp_path: Path, before: int) -> None:
    source = f"""
model.register_buffer("calls", torch.tensor(0.0))
model.register_forward_hook(lambda *_: model.calls.add_(1) and None)
loader = {LOADERS["shuffled"]}
for epoch in range({EPOCHS}):
    for batch in loader:
        train(batch)
        note(model.calls.item())
"""
    counts = run_script(tmp_path, source, cause=Cause.OPTION, before=before).notes
    caught_up = 35 if before else 0
    assert counts[60] == pytest.approx(61 - caught_up, abs=1)
    assert max(counts[:caught_up], default=0) <= 1


def test_another_batch_size_is_refused(tmp_path: Path) -> None:
    source = f"""
from adpsgd_node.core.reference import StepSize
for epoch in range({EPOCHS}):
    for batch in {LOADERS["shuffled"]}:
        train(batch)
        bench.header.reference = StepSize(8, 0.01)
"""
    with pytest.raises(AssertionError, match=r"has 4 samples, and one of the run has 8.*--repeat-calls"):
        run_script(tmp_path, source, cause=Cause.INPUTS)


def test_a_script_that_fetches_whole_steps_trains_no_step_again_when_it_catches_up(tmp_path: Path) -> None:
    source = """
        batches = iter(DataLoader(range(192), 4, shuffle=True))
        for step in range(16):
            for rows in list(itertools.islice(batches, 3)):
                backward(rows)
            before = model.bias.item()
            update()
            note(model.bias.item() != before)
    """
    outcome = run_script(tmp_path, source, size=192, batch=4, epochs=1, before=168, cause=Cause.INPUTS, divides=True)
    assert outcome.notes.index(True) == 14
