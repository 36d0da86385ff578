"""With any kind of loader, a script has the iterations of one machine, and trains its node's rows, and no copy."""

from __future__ import annotations

import textwrap
from collections import Counter
from pathlib import Path

import pytest

from support.watched_script import Outcome, run_script

pytestmark = pytest.mark.extended

SIZE, BATCH, EPOCHS = 78, 4, 3
PLAIN = f"loader = DataLoader(range({SIZE}), {BATCH}, shuffle=True)\n"
EPOCH_LOOP = f"""
for epoch in range({EPOCHS}):
    batches = rows = 0
    for batch in READ:
        train(batch)
        batches, rows = batches + 1, rows + len(batch)
    note([batches, rows])
"""


def both_nodes(folder: Path, source: str, **setting: int) -> list[Outcome]:
    """Run a source on each of two nodes, and check that they note what plain Python does, without a warning."""
    source, setting = textwrap.dedent(source), {"size": SIZE, "batch": BATCH, "epochs": EPOCHS} | setting
    plain = run_script(folder, source, nodes=0)
    nodes = [run_script(folder, source, index=index, **setting) for index in range(2)]
    for node in nodes:
        assert (node.notes, node.steps, node.warnings) == (plain.notes, plain.steps, [])
        assert node.forwards < 0.8 * plain.forwards
    return nodes


def assert_each_row_is_trained(nodes: list[Outcome], rows: int = SIZE, lost_batches: int = 2) -> None:
    """The simulated run does not wait for a node, so each may leave its last batch."""
    trained = Counter(row for node in nodes for row in node.rows)
    assert max(trained.values()) <= EPOCHS
    assert trained.total() >= EPOCHS * rows - lost_batches * BATCH


AHEAD = """
def ahead(loader):
    held = []
    for batch in loader:
        yield from held
        held = [batch]
    yield from held
"""
THREAD = """
def ahead(loader):
    ready = queue.Queue(4)
    def fill():
        for batch in loader:
            ready.put(batch)
        ready.put(None)
    threading.Thread(target=fill, daemon=True).start()
    while (batch := ready.get()) is not None:
        yield batch
"""
ENDLESS = f"""
class Again:
    def __init__(self, sampler):
        self.sampler = sampler
    def __iter__(self):
        while True:
            yield from self.sampler

class Endless(DataLoader):
    def __init__(self, *given, **named):
        super().__init__(*given, **named)
        object.__setattr__(self, "batch_sampler", Again(self.batch_sampler))
        self.iterator = super().__iter__()
    def __len__(self):
        return len(self.batch_sampler.sampler)
    def __iter__(self):
        for _ in range(len(self)):
            yield next(self.iterator)

loader = Endless(range({SIZE}), {BATCH}, shuffle=True)
"""
TABLE = f"""
class Table(DataLoader):
    def __iter__(self):
        self.is_starting = True
        batches = super().__iter__()
        self.is_starting = False
        return batches
    def __getattribute__(self, name):
        is_hidden = name == "dataset" and not vars(self).get("is_starting", True)
        return None if is_hidden else super().__getattribute__(name)

loader = Table(range({SIZE}), {BATCH}, shuffle=True)
"""
SAMPLER = f"""
class Sampler:
    def __iter__(self):
        order = torch.randperm({SIZE}).tolist()
        return (order[first : first + {BATCH}] for first in range(0, {SIZE}, {BATCH}))
    LENGTH
loader = DataLoader(range({SIZE}), batch_sampler=Sampler())
"""
LOADERS = {
    "plain": (PLAIN, "loader"),
    "in order": (PLAIN.replace("True", "False"), "loader"),
    "workers": (PLAIN.replace("True", "True, num_workers=1"), "loader"),
    "persistent workers": (PLAIN.replace("True", "True, num_workers=1, persistent_workers=True"), "loader"),
    "new in each epoch": ("", f"DataLoader(range({SIZE}), {BATCH}, shuffle=True)"),
    "one ahead": (PLAIN + AHEAD, "ahead(loader)"),
    "thread": (PLAIN + THREAD, "ahead(loader)"),
    "endless iterator": (ENDLESS, "loader"),
    "state around iter": (TABLE, "loader"),
    "sampler": (SAMPLER.replace("LENGTH", "def __len__(self): return 20"), "loader"),
    "sampler without a length": (SAMPLER.replace("LENGTH", ""), "loader"),
    "sampler with too low a length": (SAMPLER.replace("LENGTH", "def __len__(self): return 17"), "loader"),
    "sampler with too high a length": (SAMPLER.replace("LENGTH", "def __len__(self): return 25"), "loader"),
    "by next": (PLAIN, "(next(it) for it in [iter(loader)] for _ in range(len(loader)))"),
    "after a look": (PLAIN + "next(iter(loader))\n", "loader"),
}


@pytest.mark.parametrize(("start", "read"), LOADERS.values(), ids=LOADERS)
def test_each_epoch_has_one_machines_batches_and_rows(tmp_path: Path, start: str, read: str) -> None:
    assert_each_row_is_trained(both_nodes(tmp_path, start + EPOCH_LOOP.replace("READ", read)))


def test_accelerates_loader_has_them_too(tmp_path: Path) -> None:
    start = PLAIN + "from accelerate.data_loader import prepare_data_loader\nloader = prepare_data_loader(loader)\n"
    assert_each_row_is_trained(both_nodes(tmp_path, start + EPOCH_LOOP.replace("READ", "loader")))


@pytest.mark.parametrize("divides", [False, True])
def test_a_pass_with_accumulation_has_one_short_batch(tmp_path: Path, divides: bool) -> None:
    source = PLAIN + EPOCH_LOOP.replace("READ", "loader").replace("train(batch)", "backward(batch)")
    source = source.replace("rows + len(batch)", "rows + len(batch)\n        if batches % 2 == 0: update()")
    assert_each_row_is_trained(both_nodes(tmp_path, source, divides=divides), lost_batches=6)


def test_drop_last_leaves_no_short_batch(tmp_path: Path) -> None:
    source = PLAIN.replace("True", "True, drop_last=True") + EPOCH_LOOP.replace("READ", "loader")
    assert_each_row_is_trained(both_nodes(tmp_path, source), SIZE - SIZE % BATCH)


def test_a_sampler_may_have_another_length_in_each_epoch(tmp_path: Path) -> None:
    source = f"""
class Sampler:
    epoch = 0
    def set_epoch(self, epoch):
        self.epoch = epoch
    def __len__(self):
        return len(list(iter(self)))
    def __iter__(self):
        batch = [4, 6, 3][self.epoch % 3]
        return (list(range(first, min({SIZE}, first + batch))) for first in range(0, {SIZE}, batch))
loader = DataLoader(range({SIZE}), batch_sampler=Sampler())
for epoch in range({EPOCHS}):
    loader.batch_sampler.set_epoch(epoch)
    note(sum(train(batch) or 1 for batch in loader))
"""
    assert_each_row_is_trained(both_nodes(tmp_path, source), lost_batches=4)


def test_the_batches_of_a_zip_belong_together(tmp_path: Path) -> None:
    source = f"""
    first, second = DataLoader(range({SIZE}), {BATCH}), DataLoader(range(100, 100 + {SIZE}), {BATCH})
    for epoch in range({EPOCHS}):
        rows = 0
        for one, other in zip(first, second):
            assert torch.equal(one + 100, other), (one, other)
            train(one)
            rows += len(one)
        note(rows)
    """
    assert_each_row_is_trained(both_nodes(tmp_path, source))


@pytest.mark.parametrize("noise", ["itertools.cycle(side)", "(one for _ in itertools.count() for one in side)"])
def test_a_side_loader_does_not_keep_calls_from_being_repeated(tmp_path: Path, noise: str) -> None:
    source = f"""
    {PLAIN}
    side = DataLoader(torch.rand(24), {BATCH}, shuffle=True)
    noise = {noise}
    for epoch in range({EPOCHS}):
        for batch in loader:
            train(batch + next(noise)[: len(batch)] / 2)
    """
    plain, node = (run_script(tmp_path, source, nodes=n, size=SIZE, batch=BATCH, epochs=EPOCHS) for n in (0, 2))
    assert (node.steps, node.warnings) == (plain.steps, [])
    assert max(Counter(map(int, node.rows)).values()) <= EPOCHS
    assert "cycle" in noise or node.forwards < 0.8 * plain.forwards


@pytest.mark.parametrize("again", ["(batch for _ in itertools.count() for batch in loader)", "itertools.cycle(loader)"])
def test_a_loop_over_steps_may_read_its_loader_again_and_again(tmp_path: Path, again: str) -> None:
    source = f"{PLAIN}batches = {again}\nfor step in range(60):\n    train(next(batches))\n    note(step)\n"
    assert_each_row_is_trained(both_nodes(tmp_path, source), lost_batches=4)


def test_a_pass_may_be_left_by_a_break(tmp_path: Path) -> None:
    source = f"""
    {PLAIN}
    for epoch in range(5):
        for index, batch in enumerate(loader):
            if index == 12:
                break
            train(batch)
        note(index)
    """
    nodes = both_nodes(tmp_path, source)
    assert all(25 <= len(node.trained) <= 35 for node in nodes)


@pytest.mark.parametrize("look", ["next(iter(loader))", "note(sorted(torch.cat(list(loader)).tolist()))"])
@pytest.mark.parametrize("where", ["epoch", "step"])
def test_a_pass_without_a_backward_pass_has_real_batches(tmp_path: Path, look: str, where: str) -> None:
    source = f"""
    {PLAIN}
    for epoch in range({EPOCHS}):
        for index, batch in enumerate(loader):
            train(batch)
            if {where == "step"} and index == 7:
                {look}
        note(index)
        if {where == "epoch"}:
            {look}
    """
    assert_each_row_is_trained(both_nodes(tmp_path, source))


def test_a_script_may_go_on_after_an_error_of_its_loader(tmp_path: Path) -> None:
    source = f"""
    class Rows:
        def __len__(self):
            return {SIZE}
        def __getitem__(self, index):
            if index == 21:
                raise OSError
            return index
    loader = DataLoader(Rows(), {BATCH}, sampler=list(range({SIZE})))
    for epoch in range({EPOCHS}):
        batches, count = iter(loader), 0
        while True:
            try:
                batch = next(batches)
            except OSError:
                count += 1
                continue
            except StopIteration:
                break
            train(batch)
            count += 1
        note(count)
    """
    nodes = [run_script(tmp_path, source, index=index, size=SIZE, batch=BATCH, epochs=EPOCHS) for index in range(2)]
    assert [node.notes for node in nodes] == [[20] * EPOCHS] * 2
    assert_each_row_is_trained(nodes, SIZE - BATCH)


def test_a_late_node_has_the_batches_of_the_epochs_that_it_has_missed(tmp_path: Path) -> None:
    for node in both_nodes(tmp_path, PLAIN + EPOCH_LOOP.replace("READ", "loader"), before=SIZE):
        assert max(Counter(node.rows).values()) <= EPOCHS - 1


def test_noise_from_a_generator_of_the_script_is_repeated_in_dry_iterations_only(tmp_path: Path) -> None:
    source = PLAIN + "rng = np.random.default_rng(0)\n" + EPOCH_LOOP.replace("READ", "loader")
    for node in both_nodes(tmp_path, source.replace("train(batch)", "train(batch.double() + rng.random())")):
        assert len({round(rows[0] % 1, 9) for rows in node.trained}) == len(node.trained)


STREAM = f"""
class Rows(IterableDataset):
    def __iter__(self):
        return iter(range({SIZE + 2}))
    LENGTH
loader = DataLoader(Rows(), {BATCH}, num_workers=WORKERS)
"""


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("length", [None, SIZE + 2, SIZE - 30, SIZE + 30])
def test_a_stream_has_one_machines_batches(tmp_path: Path, length: int | None, workers: int) -> None:
    start = STREAM.replace("LENGTH", f"def __len__(self): return {length}" if length else "")
    source = start.replace("WORKERS", str(workers)) + EPOCH_LOOP.replace("READ", "loader")
    assert_each_row_is_trained(both_nodes(tmp_path, source, size=0), SIZE + 2)


def test_a_late_node_learns_the_length_of_a_stream_by_reading_past_it(tmp_path: Path) -> None:
    source = STREAM.replace("LENGTH", "").replace("WORKERS", "0") + EPOCH_LOOP.replace("READ", "loader")
    trained = Counter(row for node in both_nodes(tmp_path, source, size=0, before=120) for row in node.rows)
    assert max(trained.values()) <= EPOCHS - 1
    assert trained.total() >= 100
