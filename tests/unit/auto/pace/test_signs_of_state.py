"""A script whose iterations leave state behind starts again to share only its backward passes. No other script does."""

from __future__ import annotations

from pathlib import Path

import pytest

from adpsgd_node.core.loop.way import Cause
from support.watched_script import Outcome, run_script

pytestmark = pytest.mark.extended

SIZE, BATCH, EPOCHS = 400, 4, 2
SCRIPT = """
import collections, copy, functools, time
from torch import nn
from torch.utils.data import Dataset, default_collate

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell, self.head = nn.GRUCell(1, 3), nn.Linear(3, 1)
        {init}
    def forward(self, inputs, given=None):
        hidden = self.cell(inputs, given if torch.is_tensor(given) and given.ndim else None)
        {forward}
        return self.head(hidden), hidden

class Rows(Dataset):
    def __init__(self):
        self.loads, self.cache, self.load_s, self.dice = 0, [None] * {size}, 0.0, np.random.default_rng(0)
    def __len__(self):
        return {size}
    def __getitem__(self, index):
        {item}
        return index

del model, optimizer
net, given, step, collate = Net(), None, 0, None
optimizer = torch.optim.Adam(net.parameters(), lr=0.01)
{setup}
loader = DataLoader(Rows(), {batch}, shuffle=True, collate_fn=collate)
for epoch in range({epochs}):
    for rows in {read}:
        step += 1
        inputs = rows.float()[:, None] / {size}
        {before}
        outputs, hidden = net(inputs, given)
        loss = (outputs - inputs).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        bench.stepped(has_changed_model=False)
        {after}
"""
PARTS = dict.fromkeys(("init", "forward", "item", "setup", "before", "after"), "pass") | {"read": "loader"}
AHEAD = """
def ahead(loader):
    held = []
    for batch in loader:
        batch = batch + torch.rand(len(batch))
        yield from held
        held = [batch]
    yield from held
"""
THREAD = """
import queue, threading
def ahead(loader):
    ready = queue.Queue(2)
    def fill():
        for batch in loader:
            ready.put(batch)
        ready.put(None)
    threading.Thread(target=fill, daemon=True).start()
    yield from iter(ready.get, None)
"""
COUNTS = "self.calls += 1; hidden = hidden * "


def outcome_of(folder: Path, parts: dict[str, str], **setting: int) -> Outcome:
    source = SCRIPT.format(size=SIZE, batch=BATCH, epochs=EPOCHS, **(PARTS | parts))
    return run_script(folder, source, size=SIZE, batch=BATCH, epochs=EPOCHS, **setting)


STATE = {
    "a hidden state": (Cause.INPUTS, {"after": "given = hidden.detach()"}),
    "a masked hidden state": (Cause.INPUTS, {"after": "given = 0.9 * hidden.detach() * (inputs > 0.1)"}),
    "a hidden state after a warm-up": (Cause.INPUTS, {"after": "given = hidden.detach() if step > 40 else None"}),
    "a hidden state beside a prefetcher": (
        Cause.INPUTS,
        {"setup": AHEAD, "read": "ahead(loader)", "after": "given = hidden.detach()"},
    ),
    "a state in an attribute": (
        Cause.MODEL_STATE,
        {"init": "self.last = 0", "forward": "hidden = hidden + self.last; self.last = hidden.detach()"},
    ),
    "a state in a buffer": (
        Cause.MODEL_STATE,
        {
            "init": "self.register_buffer('last', torch.zeros(3))",
            "forward": "hidden = hidden + self.last; self.last.data.copy_(hidden[0])",
        },
    ),
    "a state in a list": (
        Cause.MODEL_STATE,
        {"init": "self.past = [0]", "forward": "hidden = hidden + self.past[-1]; self.past.append(hidden.detach())"},
    ),
    "a count that anneals": (Cause.MODEL_STATE, {"init": "self.calls = 0", "forward": COUNTS + "self.calls / 200"}),
    "a count that ends a warm-up": (
        Cause.MODEL_STATE,
        {"init": "self.register_buffer('calls', torch.tensor(0))", "forward": COUNTS + "(1 + (self.calls > 5000))"},
    ),
    "a global count": (
        Cause.MODEL_STATE,
        {"setup": "CALLS = 0", "forward": "global CALLS; CALLS += 1; hidden = hidden * min(1, CALLS / 200)"},
    ),
    "a count of the data set": (Cause.LOADER_COUNT, {"item": "self.loads += 1"}),
    "a count of tokens": (Cause.LOADER_COUNT, {"item": "self.loads += 1 + index"}),
    "a count of the collator": (
        Cause.LOADER_COUNT,
        {"setup": "calls = itertools.count(); collate = lambda rows: (next(calls), default_collate(rows))[1]"},
    ),
    "a count behind a thread": (
        Cause.LOADER_COUNT,
        {"setup": THREAD, "read": "ahead(loader)", "item": "self.loads += 1"},
    ),
    "a tensor by row": (
        Cause.ROW_TABLE,
        {"setup": "noted = torch.zeros(400, 3)", "after": "noted[rows] = hidden.data"},
    ),
    "a tensor by row in a loop that fetches several batches at once": (
        Cause.ROW_TABLE,
        {
            "setup": "noted = torch.zeros(400, 3)",
            "read": "(rows for group in zip(*[iter(loader)] * 4) for rows in group)",
            "after": "noted[rows] = hidden.data",
        },
    ),
    "an array by epoch and row": (
        Cause.ROW_TABLE,
        {"setup": "noted = np.full((2, 400), np.nan)", "after": "noted[epoch, rows] = loss.item()"},
    ),
    "a list by row in the data set": (
        Cause.ROW_TABLE,
        {"after": "for row in rows: loader.dataset.cache[row] = loss.item()"},
    ),
    "a dict by row": (Cause.ROW_TABLE, {"setup": "noted = {}", "after": "noted |= dict.fromkeys(rows.tolist(), 1)"}),
    "a test of convergence": (
        Cause.EXIT,
        {"setup": "last = 0", "after": "last, change = loss.item(), last - loss.item()\n        if not change: break"},
    ),
    "a stopper": (
        Cause.EXIT,
        {
            "setup": "last = collections.deque(maxlen=2)",
            "after": "last.append(float(loss.data))\n        if step > 1 and last[0] == last[1]: break",
        },
    ),
    "an error": (Cause.ERROR, {"setup": "last = 0", "after": "speed, last = 1 / (loss.item() - last), loss.item()"}),
}
NO_STATE = {
    "nothing": {},
    "sums and lists": {"setup": "total, all = 0, []", "after": "total += loss.item(); all.append(outputs.detach())"},
    "a count of each class": {"setup": "seen = collections.Counter()", "after": "seen.update((rows % 3).tolist())"},
    "a meter in the model": {"init": "self.calls = self.total = 0", "forward": COUNTS + "1; self.total += hidden.data"},
    "a detached output of a call that dry iterations compute": {
        "setup": "caught = {}; net.head.register_forward_hook(lambda _, given, out: caught.update(out=out))",
        "before": "net(net(inputs)[0].detach())",
    },
    "a result in an attribute": {"forward": "self.penalty = hidden.square().mean()"},
    "a cache in the model": {
        "init": "self.table = None",
        "forward": "self.table = torch.arange(3.0) if self.table is None or self.training else self.table",
    },
    "a state that the script resets": {
        "init": "self.last = 0",
        "forward": "hidden = hidden + self.last; self.last = hidden.detach()",
        "before": "net.last = 0",
    },
    "normalization": {
        "init": "self.norm, self.map = type('Own', (nn.BatchNorm1d,), {})(3), nn.utils.spectral_norm(nn.Linear(3, 3))",
        "forward": "hidden = self.map(self.norm(hidden))",
    },
    "dropout beside a meter": {"init": "self.calls = 0", "forward": COUNTS + "torch.rand_like(hidden).round()"},
    "an average of the weights": {
        "setup": "mean = copy.deepcopy(net).requires_grad_(False)",
        "after": "for old, new in zip(mean.parameters(), net.parameters()): old.lerp_(new.data, 0.1)",
    },
    "a kept state of an optimizer with an entry for each row": {
        "init": "self.table = nn.Parameter(torch.zeros(400, 3))",
        "forward": "hidden = hidden + self.table[(inputs[:, 0] * 400).long()]",
        "after": "kept = net.state_dict(), optimizer.state_dict()",
    },
    "an annealed number": {"before": "given = torch.tensor(step / 200)"},
    "an annealed attribute": {"before": "net.scale = step / 200", "forward": "hidden = hidden * self.scale"},
    "noise": {"before": "inputs = inputs + torch.rand(4, 1) * np.random.rand() * random.random()"},
    "noise of an own generator": {
        "setup": "dice = torch.Generator()",
        "before": "inputs = inputs + torch.rand(4, 1, generator=dice)",
    },
    "a prefetcher that adds noise": {"setup": AHEAD, "read": "ahead(loader)"},
    "a data set's cache and generator": {
        "item": "self.cache[index] = self.dice.random(); self.load_s += time.time() % 1 + 0.01"
    },
    "a cache's latest indices": {"item": "self.latest = [*getattr(self, 'latest', range(64))[1:], index]"},
    "a cache behind a thread": {"setup": THREAD, "read": "ahead(loader)", "item": "self.cache[index] = [index]"},
    "an exit by a count of rows": {"setup": "seen = 0", "after": "seen += len(rows)\n        if seen % 20 == 0: break"},
    "an exit by a flag in a tensor": {"after": "stop = torch.tensor(step % 50 > 45)\n        if stop.item(): break"},
    "an exit after a validation": {
        "after": "with torch.no_grad(): score = net(inputs)[0].sum().item() if step % 7 == 0 else 0\n"
        "        if score: break"
    },
    "an exit by the count in a test": {"after": "if step % 50 > 45 or loss.item() < 0: break"},
    "an exit by the clock": {"after": "now = time.monotonic()\n        if now and step % 50 > 45: break"},
}


@pytest.mark.parametrize("habit", STATE)
def test_a_script_with_state_starts_again(tmp_path: Path, habit: str) -> None:
    cause, parts = STATE[habit]
    assert Cause(outcome_of(tmp_path, parts).restarts_for) is cause


@pytest.mark.parametrize("habit", NO_STATE)
def test_a_script_without_state_repeats_its_iterations(tmp_path: Path, habit: str) -> None:
    assert Cause(outcome_of(tmp_path, NO_STATE[habit]).restarts_for) is Cause.NONE


@pytest.mark.parametrize("habit", STATE)
def test_the_other_way_has_no_further_start(tmp_path: Path, habit: str) -> None:
    cause, parts = STATE[habit]
    outcome = outcome_of(tmp_path, parts, cause=cause)
    assert (outcome.restarts_for, outcome.steps, outcome.warnings) == (0, EPOCHS * SIZE // BATCH, [])


WITHOUT_LOADER = """
from torch import nn
del model, optimizer
net, data, noted, history = nn.GRUCell(1, 3), torch.rand(400, 1), torch.zeros(400, 3), torch.zeros({steps})
optimizer = torch.optim.Adam(net.parameters(), lr=0.01)
dice, given, rows = np.random.default_rng(0), torch.zeros(4, 3), torch.arange(4)
for step in range(200):
    {before}
    hidden = net(data[rows], given)
    {middle}
    hidden.square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    bench.stepped(has_changed_model=False)
    {after}
"""
DRAW, READ, CARRY = "rows = torch.randint(400, (4,))", "rows = (rows + 4) % 400", "given = hidden.detach()"
OWN_BATCHES = {
    "a hidden state": (Cause.INPUTS, {"before": DRAW, "after": CARRY}),
    "a hidden state beside early draws": (Cause.INPUTS, {"middle": DRAW, "after": CARRY}),
    "a hidden state after a warm-up": (Cause.INPUTS, {"before": DRAW, "after": "if step > 40: " + CARRY}),
    "a table by row": (Cause.ROW_TABLE, {"before": DRAW, "after": "noted[rows] = hidden.data"}),
    "a table by row in a fixed order": (Cause.ROW_TABLE, {"before": READ, "after": "noted[rows] = hidden.data"}),
    "random batches": (Cause.NONE, {"before": DRAW}),
    "a fixed order beside a constant input": (Cause.NONE, {"before": READ}),
    "noise beside early draws": (Cause.NONE, {"before": "given = torch.rand(4, 3)", "middle": DRAW}),
    "noise beside an own generator": (
        Cause.NONE,
        {"before": "given, rows = torch.rand(4, 3), dice.integers(400, size=4)"},
    ),
    "an output as an input beside early draws": (
        Cause.NONE,
        {"middle": "hidden = hidden + net(hidden.data[:, :1] + torch.rand(4, 1), given); " + DRAW},
    ),
    "a history": (Cause.NONE, {"before": DRAW, "after": "history[step] = hidden.data.sum()", "steps": "1000"}),
}


@pytest.mark.parametrize("habit", OWN_BATCHES)
def test_a_script_without_a_loader_is_checked(tmp_path: Path, habit: str) -> None:
    cause, parts = OWN_BATCHES[habit]
    source = WITHOUT_LOADER.format(**({"before": "pass", "middle": "pass", "after": "pass", "steps": "1"} | parts))
    assert Cause(run_script(tmp_path, source, size=800, batch=BATCH, epochs=1).restarts_for) is cause


def test_a_node_that_trains_alone_is_not_checked(tmp_path: Path) -> None:
    assert not outcome_of(tmp_path, STATE["a count that anneals"][1], nodes=1).restarts_for


def test_a_script_follows_a_cause_that_another_node_has_found(tmp_path: Path) -> None:
    outcome = outcome_of(tmp_path, {"after": f"bench.header.cause = {Cause.ROW_TABLE:d} * (step > 30)"})
    assert (outcome.restarts_for, outcome.steps) == (Cause.ROW_TABLE, 31)


def test_an_error_of_the_machine_is_no_cause(tmp_path: Path) -> None:
    after = "if loss.item() == last: raise ConnectionError\n        last = loss.item()"
    with pytest.raises(AssertionError, match="ConnectionError"):
        outcome_of(tmp_path, {"setup": "last = 0", "after": after})
