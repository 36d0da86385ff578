"""`--auto` finds the training among a script's loops and loaders, shows it, and keeps its length through a restart."""

from __future__ import annotations

import json
import textwrap

import pytest

from adpsgd_node.daemon.status.verdict import explanation_of
from support.node_process import NodeProcess, Nodes

START = """
import itertools, json, os, sys, time, torch
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset
torch.set_num_threads(1)
data = TensorDataset(torch.randn(320, 8, generator=torch.Generator().manual_seed(0)))
loader = DataLoader(data, 32, shuffle=True)

def build(seed):
    torch.manual_seed(seed)
    return nn.Linear(8, 1)

def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)

def step(model, optimizer, batch):
    optimizer.zero_grad()
    model(batch[0]).square().mean().backward()
    optimizer.step()

def fit(model, optimizer):
    for epoch in range(3):
        for batch in loader:
            step(model, optimizer, batch)

def tell(value):
    print("told", json.dumps(value), flush=True)

def crash_once():
    if "_ADPSGD_AUTO_OPTIONS" in os.environ and not os.path.exists("crashed"):
        os.close(os.open("crashed", os.O_CREAT))
        os.kill(os.getpid(), 9)
"""
ONE = "model = build(0)\noptimizer = sgd(model)\n"


def start(nodes: Nodes, code: str, *options: str) -> NodeProcess:
    (script := nodes.folder / "train.py").write_text(START + code)
    return nodes.start("a", "--auto", "--max-restarts=1", *options, script=[str(script)])


def told(text: str) -> list:
    return [json.loads(line.partition("told ")[2]) for line in text.splitlines() if "told [" in line]


def forms(scripts: dict[str, object]) -> list:
    """Return the scripts as parameters. All but the first are slow."""
    rows = enumerate(scripts.items())
    return [pytest.param(script, id=name, marks=[pytest.mark.slow] if at else []) for at, (name, script) in rows]


async def test_the_summary_names_the_training_and_the_debug_log_has_the_decisions(nodes: Nodes) -> None:
    code = f"""
for experiment in range(1):
    model, noise = build(0), iter(DataLoader(torch.zeros(4096, 8), 32))
    optimizer = sgd(model)
    for turn in range(4):
        for batch in loader:
            step(model, optimizer, [batch[0] + next(noise)])
        while not os.path.exists({str(nodes.folder / "go")!r}): time.sleep(0.02)
"""
    node = start(nodes, code, "--log-level=debug")
    await node.says("differs:")
    explained = explanation_of(await node.wait_for(lambda status: status.evidence.summary))
    (nodes.folder / "go").touch()
    assert await node.ended() == 0, node.text()
    line = (START + code).splitlines().index("    for turn in range(4):") + 1
    for fact in ("loader (DataLoader), with 320 samples", f"train.py:{line}\n", "target:  4 epochs", "steps:   whole"):
        assert fact in explained
        assert node.text().count(fact) == 1
    for decision in ("begins at epoch 0, because", "loop is 1280 samples", "finishes, because the script's count"):
        assert decision in node.text()
    assert "only the first" not in node.text()
    assert not node.script_warnings()


NOISY = {
    "a generator": "mixed(loader):",
    "zip with a cycle": "(pair[0] for pair in zip(loader, itertools.cycle(noise))):",
    "zip with more noise": "map(lambda batch, _: batch, loader, noise):",
    "the same data": "loader:\n        next(other := iter(again))",
}


@pytest.mark.slow
@pytest.mark.parametrize("batches", NOISY.values(), ids=NOISY)
async def test_a_second_loader_in_the_step_is_not_the_training_data(nodes: Nodes, batches: str) -> None:
    code = f"""
noise, again = DataLoader(torch.zeros(640, 8), 32), DataLoader(data, 32, shuffle=True)
def mixed(batches):
    rest = iter(noise)
    for batch in batches:
        yield [batch[0] + next(rest)]
for epoch in range(3):
    for batch in {batches}
        step(model, optimizer, batch)
"""
    node = start(nodes, ONE + code)
    assert await node.ended() == 0, node.text()
    assert "loader (DataLoader), with 320 samples" in node.text()
    assert "target:  3 epochs" in node.text()
    assert not node.script_warnings()


def folds(training: str) -> str:
    body = f"model = build(fold)\noptimizer = sgd(model)\n{training}\ntell(model.weight.tolist())\n"
    return "for fold in range(3):\n" + textwrap.indent(body, "    ")


COUNTED = """count = 0
while count < 25:
    for batch in loader:
        optimizer.param_groups[0]["lr"] *= 0.99
        step(model, optimizer, batch)
        count += 1
        if count >= 25:
            break"""
BY_NEXT = """for epoch in range(3):
    batches = iter(loader)
    for index in range(len(loader)):
        step(model, optimizer, next(batches))"""
STOPS = "for epoch in range(9):\n    for batch in loader: step(model, optimizer, batch)\n    if epoch == 2: break"
LIGHTNING = """
import lightning
class Module(lightning.LightningModule):
    def training_step(self, batch, _):
        return self.model(batch[0]).square().mean()
    def configure_optimizers(self):
        return sgd(self)
def fit(model, _):
    module = Module()
    module.model = model
    lightning.Trainer(max_epochs=3, barebones=True, accelerator="cpu").fit(module, loader)
"""
RESETS = """
kept = build(0)
def build(seed):
    torch.manual_seed(seed)
    kept.reset_parameters()
    return kept
"""
LATER = {
    "early stopping": folds(STOPS),
    "a function": folds("fit(model, optimizer)"),
    "a counter": folds(COUNTED),
    "next": folds(BY_NEXT),
    "no loader": folds("for count in range(30):\n    step(model, optimizer, [torch.randn(32, 8)])"),
    "no loop": (ONE + "fit(model, optimizer)\ntell(model.weight.tolist())\n") * 3,
    "one module": RESETS + folds("fit(model, optimizer)"),
    "Lightning": LIGHTNING + folds("fit(model, optimizer)"),
}


@pytest.mark.parametrize("code", forms(LATER))
async def test_later_models_are_those_of_plain_python(nodes: Nodes, code: str) -> None:
    node = start(nodes, code)
    assert await node.ended() == 0, node.text()
    _, *later = told(await nodes.run_alone([str(nodes.folder / "train.py")]))
    assert len(later) == 2
    assert told(node.text())[1:] == later, node.text()
    assert ("only the first model" in node.text().partition("told [")[0]) == ("for fold" in code)


def unfinished_folds(crash: str, training: str = "fit(model, optimizer)") -> str:
    """Return a script that leaves out its finished folds. crash: when it is killed in its second fold."""
    return f"""
def train(fold):
    if os.path.exists(f"done-{{fold}}"): return
    if fold and {crash == "before"}: crash_once()
    model = build(fold)
    optimizer = sgd(model)
{textwrap.indent(training, "    ")}
    if fold and {crash == "after"}: crash_once()
    tell(model.weight.tolist())
    open(f"done-{{fold}}", "w").close()
"""


LOOP = "for fold in range(2):\n    train(fold)\n"
RESTARTED = {
    "in the second fold": unfinished_folds("after") + LOOP,
    "between two folds": unfinished_folds("before") + LOOP,
    "with an open run": unfinished_folds("after", STOPS) + LOOP,
    "from another line": unfinished_folds("after") + "train(0)\ntrain(1)\n",
    "Lightning": LIGHTNING + unfinished_folds("after") + LOOP,
}


@pytest.mark.parametrize("code", forms(RESTARTED))
async def test_after_a_restart_a_later_fold_does_not_get_the_runs_model(nodes: Nodes, code: str) -> None:
    node = start(nodes, code)
    assert await node.ended() == 0, node.text()
    assert any("no training of this start gets the run's model" in line for line in node.script_warnings())
    assert told(node.text())[1] == told(await nodes.run_alone([str(nodes.folder / "train.py")]))[1]
    assert node.model.exists()


RESUMES = """
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda count: 1 - count / {calls})
done = 0
if os.path.exists("last.pt"):
    *states, done = torch.load("last.pt")
    for part, state in zip((model, optimizer, schedule), states):
        part.load_state_dict(state)
first, had = divmod(done // {nodes}, 10)
for epoch in range(first, 8):
    for batch in ({rest} if had and epoch == first else loader):
        before = model.weight.clone()
        step(model, optimizer, batch)
        if not model.weight.equal(before):
            tell([epoch, optimizer.param_groups[0]["lr"]])
        if {calls} == 80: schedule.step()
        done += 1
        if done == 54 and not os.path.exists("crashed"):
            torch.save((model.state_dict(), optimizer.state_dict(), schedule.state_dict(), done), "last.pt")
            crash_once()
    if {calls} == 8: schedule.step()
"""
# With `nodes`, the script's count is as low as if it had been one of so many nodes.
PLACES = {
    "a subset": {"rest": "DataLoader(Subset(data, range(32 * had, 320)), 32)"},
    "a batch sampler": {"rest": "DataLoader(data, batch_sampler=list(torch.arange(320).view(10, 32).tolist())[had:])"},
    "its own steps": {"nodes": 2},
    "its own steps, a schedule by epochs": {"nodes": 2, "calls": 8},
    "its own steps in the first epoch": {"nodes": 8},
    "its own steps, and a subset": {"nodes": 2, "rest": "DataLoader(Subset(data, range(32 * had, 320)), 32)"},
}


@pytest.mark.parametrize("place", forms(PLACES))
async def test_the_place_at_which_a_script_resumes_changes_neither_epochs_nor_rates(nodes: Nodes, place: dict) -> None:
    place = {"nodes": 1, "rest": "loader", "calls": 80} | place
    node = start(nodes, ONE + RESUMES.format(**place))
    assert await node.ended() == 0, node.text()
    epochs, rates = zip(*told(node.text()), strict=True)
    assert list(epochs) == [number // 10 for number in range(80)], node.text()
    calls = place["calls"]
    assert rates == pytest.approx([0.01 * (1 - number * calls // 80 / calls) for number in range(80)])
    assert not node.script_warnings()
