"""A pass has the data, the sampler and the batch size that the script's loader has when that pass begins."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from support.watched_script import Outcome, run_script

pytestmark = pytest.mark.extended

SIZE, BATCH, EPOCHS = 80, 4, 4
NODES = [1, pytest.param(2, marks=pytest.mark.slow)]
EPOCH = 1000
"""The scripts add so much to a row for each epoch, so that a trained row shows the script's epoch."""
DATA = f"""
class Rows:
    size = {SIZE}
    def __len__(self):
        return self.size
    def __getitem__(self, index):
        return range(self.size)[index]
data = Rows()
"""
LOOP = f"""
for epoch in range({EPOCHS}):
    CHANGE
    sizes = []
    for batch in loader:
        train(batch + {EPOCH} * epoch)
        sizes.append(len(batch))
    note(sizes)
"""
SHUFFLED = f"DataLoader(data, {BATCH}, shuffle=True)"
SAMPLED = f"loader = DataLoader(range(400), {BATCH}, sampler=sampler)"
COUNTING = """
class Sampler:
    calls, allowed = 0, range(80)
    def __len__(self):
        return len(self.allowed)
    def __iter__(self):
        self.calls += 1
        return iter(random.Random(self.calls).sample(self.allowed, len(self)))
sampler = Sampler()
"""


def run_nodes(folder: Path, source: str, nodes: int) -> tuple[Outcome, list[Outcome]]:
    """Return the outcomes of plain Python and of each node, whose scripts must note the same."""
    plain = run_script(folder, source, nodes=0)
    setting = {"nodes": nodes, "size": SIZE, "batch": BATCH, "epochs": EPOCHS}
    outcomes = [run_script(folder, source, index=index, **setting) for index in range(nodes)]
    assert [(one.notes, one.warnings) for one in outcomes] == [(plain.notes, [])] * nodes
    return plain, outcomes


def assert_same_rows(plain: Outcome, nodes: list[Outcome]) -> None:
    """One node trains plain Python's rows in each epoch. Of two, each may leave a batch to its next pass."""
    trained, expected = Counter(row for node in nodes for row in node.rows), Counter(plain.rows)
    assert trained.keys() <= expected.keys()
    assert (expected - trained).total() <= (0 if len(nodes) == 1 else 0.1 * expected.total())


CHANGES = {
    "data grows": (f"loader = {SHUFFLED}", f"data.size = {SIZE} * (epoch + 1)"),
    "data shrinks": (f"loader = {SHUFFLED}", f"data.size = {SIZE} - 16 * epoch"),
    "data grows and shrinks": (f"loader = {SHUFFLED}", "data.size = [80, 160, 40, 80][epoch]"),
    "data in order": (f"loader = DataLoader(data, {BATCH})", f"data.size = {SIZE} + 24 * epoch"),
    "workers": (f"loader = DataLoader(data, {BATCH}, shuffle=True, num_workers=1)", "data.size += 24 * (epoch > 0)"),
    "new loader": ("", f"data.size = {SIZE} + 40 * epoch; loader = {SHUFFLED}"),
    "batch size": (f"loader = {SHUFFLED}", "loader.batch_sampler.batch_size = [4, 4, 2, 8][epoch]"),
    "batch size in order": (
        f"loader = DataLoader(data, {BATCH})",
        "loader.batch_sampler.batch_size = 4 + epoch % 2 * 4",
    ),
    "indices of a sampler": (
        f"sampler = torch.utils.data.SubsetRandomSampler([])\n{SAMPLED}",
        "sampler.indices[:] = range(80 * epoch, 80 * epoch + 80)",
    ),
    "sampler with state": (
        COUNTING + SAMPLED,
        "sampler.allowed = range(50 * epoch, 80 + 70 * epoch)",
    ),
    "attribute that returns": (
        f"{COUNTING}sampler.allowed = usual = range(80)\n{SAMPLED}",
        "sampler.allowed = range(80, 160) if epoch % 2 else usual",
    ),
    "another sampler": (
        f"loader = {SHUFFLED}",
        "if epoch == 2: loader.batch_sampler.sampler = torch.utils.data.SubsetRandomSampler(2 * list(range(40)))",
    ),
}


@pytest.mark.parametrize("nodes", NODES)
@pytest.mark.parametrize(("start", "change"), CHANGES.values(), ids=CHANGES)
def test_each_epoch_trains_the_rows_that_the_loader_has_at_its_start(tmp_path: Path, start, change, nodes) -> None:
    assert_same_rows(*run_nodes(tmp_path, DATA + start + LOOP.replace("CHANGE", change), nodes))


@pytest.mark.parametrize("nodes", NODES)
@pytest.mark.parametrize("change", ["sampler.weights = allowed", "sampler.weights.copy_(allowed)"])
def test_no_epoch_has_a_row_whose_weight_is_zero(tmp_path: Path, change: str, nodes: int) -> None:
    start = f"sampler = torch.utils.data.WeightedRandomSampler(torch.ones({SIZE}), {SIZE})\n"
    start += f"loader = DataLoader(data, {BATCH}, sampler=sampler)"
    change = f"allowed = (torch.arange({SIZE}) % 4 == epoch).double(); {change}"
    _, outcomes = run_nodes(tmp_path, DATA + start + LOOP.replace("CHANGE", change), nodes)
    rows = [row for node in outcomes for row in node.rows]
    assert len(rows) >= 0.95 * EPOCHS * SIZE
    assert all(row % 4 == row // EPOCH for row in rows)


def test_a_sampler_with_state_is_read_a_few_times_in_each_epoch(tmp_path: Path) -> None:
    start = COUNTING.replace("self.calls += 1", "self.calls += 1; reads.append(0)")
    source = f"""{start}
reads, loader = [], DataLoader(range({SIZE}), 20, sampler=sampler)
for epoch in range(40):
    for batch in loader:
        train(batch)
note(len(reads))
"""
    assert run_script(tmp_path, source, nodes=1, size=SIZE, batch=20, epochs=40).notes[0] <= 3 * 40


@pytest.mark.parametrize("sizes", [[80, 40, 20, 20], [80, 80, 20, 20], [80, 160, 240, 240]], ids=str)
def test_a_limit_on_steps_is_reached_although_the_epochs_change(tmp_path: Path, sizes: list[int]) -> None:
    steps = sum(sizes) // BATCH - 2
    source = f"""{DATA}
loader, step = {SHUFFLED}, 0
for epoch in itertools.count():
    data.size = {sizes}[epoch]
    for batch in loader:
        train(batch)
        step += 1
        if step == {steps}: break
    if step == {steps}: break
"""
    node = run_script(tmp_path, source, nodes=1, size=SIZE, batch=BATCH, epochs=EPOCHS)
    assert (len(node.trained), node.warnings) == (steps, [])


def test_more_batches_than_the_first_epoch_had_samples_are_refused(tmp_path: Path) -> None:
    source = DATA + f"loader = {SHUFFLED}" + LOOP.replace("CHANGE", "data.size = 80 + 320 * epoch")
    with pytest.raises(AssertionError, match=r"has grown to 100 batches, .* at most 80 .* num_samples"):
        run_script(tmp_path, source, nodes=1, size=SIZE, batch=BATCH, epochs=EPOCHS)
