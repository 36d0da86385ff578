"""The nodes share each stage and fold of an unchanged script, and a restart gives each its own model."""

from __future__ import annotations

import textwrap

import pytest
import torch
from oracle.trainings.judge import try_trainings
from oracle.trainings.plan import TrainingsPlan
from safetensors.torch import load_file

from support.loop_scripts import ONE, START, forms, start, told
from support.node_process import NodeProcess, Nodes


def weights_in(node: NodeProcess, number: int | None = None) -> list:
    """Return the last weight of a training's model file; by default of the node's own file."""
    folder = node.model.parent if number is None else node.model.parent / f"training-{number}"
    tensors = load_file(folder / "model.safetensors")
    return tensors[max(name for name in tensors if name.endswith("weight"))].tolist()


def trainings_of(node: NodeProcess) -> int:
    return len(list(node.model.parent.glob("training-*/model.safetensors"))) or 1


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
async def test_each_fold_is_a_training_with_a_model_file_of_its_own(nodes: Nodes, code: str) -> None:
    node = start(nodes, code)
    assert await node.ended() == 0, node.text()
    models = told(node.text())
    assert [weights_in(node, number) for number in (1, 2, 3, None)] == [*models, models[-1]]
    assert "the model of training 3 is in" in node.text()
    assert not node.script_warnings()


TWO_LAYERS = "torch.manual_seed(0)\nmodel = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 1))\n"
HEAD = "fit(model, sgd(model[1]))\n"
WITHIN = """optimizer, count = sgd(model[1]), 0
for epoch in range(6):
    for batch in loader:
        if count == {}:
            {}
        step(model, optimizer, batch)
        count += 1
"""
ADDS = 'optimizer.add_param_group({"params": model[0].parameters()})'
TRAINER = """
import transformers
class Model(nn.Module):
    def forward(self, inputs, labels):
        return {"loss": self.model(inputs).square().mean()}
(outer := Model()).model = model
def fit(model, optimizer):
    arguments = transformers.TrainingArguments("out", num_train_epochs=2, use_cpu=True, save_strategy="no")
    rows = [{"inputs": row, "labels": row} for row, in data]
    transformers.Trainer(outer, arguments, train_dataset=rows, optimizers=(optimizer, None)).train()
"""
STAGES = {
    "a new head": HEAD + "model[1] = nn.Linear(8, 5)\nfit(model, sgd(model))",
    "both optimizers at first": "head, whole = sgd(model[1]), sgd(model)\nfit(model, head)\nfit(model, whole)",
    "an optimizer that no source shows": (
        "head, whole = sgd(model[1]), sgd(model)\nfit(model, head)\n"
        "for epoch in range(3):\n    for batch in loader: step(model, eval('whole'), batch)"
    ),
    "within a pass": WITHIN.format(25, "optimizer = sgd(model)"),
    "an added group": WITHIN.format(30, ADDS),
    "two Trainers": TRAINER + HEAD + "fit(model, sgd(model))",
    "a Trainer after a loop": HEAD + TRAINER + "fit(model, sgd(model))",
    "a loop after a Trainer": "loop = fit\n" + TRAINER + HEAD + "loop(model, sgd(model))",
}


@pytest.mark.parametrize("code", forms(STAGES))
async def test_a_stage_exchanges_its_own_layers_and_the_last_is_the_nodes_model(nodes: Nodes, code: str) -> None:
    node = start(nodes, TWO_LAYERS + code + "\ntell(model[1].weight.tolist())")
    assert await node.ended() == 0, node.text()
    assert (trainings_of(node), [weights_in(node)]) == (2, told(node.text()))
    assert weights_in(node, 1) != weights_in(node)
    assert [line.split('averaged="')[1][0] for line in node.text().splitlines() if 'averaged="' in line] == ["2", "4"]
    assert not node.script_warnings()


PROBE = """
for epoch in range(3):
    for batch in loader: step(model, optimizer, batch)
    probe = nn.Linear(8, 1)
    fit(probe, sgd(probe))
"""
ALONG = """
probe = other = None
for epoch in range(3):
    for batch in loader:
        step(model, optimizer, batch)
        other = other or sgd(probe := nn.Linear(8, 1))
        step(probe, other, batch)
"""
ATTACK = """fit(model, optimizer)
for batch, in loader:
    search = torch.optim.Adam([noise := nn.Parameter(torch.zeros(8))])
    for _ in range(25):
        model(batch + noise).mean().backward()
        search.step()
"""
CALIBRATION = """fit(model, optimizer)
scale = nn.Linear(1, 1)
def closure():
    (loss := scale(model(data.tensors[0]).detach()).square().mean()).backward()
    return loss
torch.optim.LBFGS(scale.parameters()).step(closure)
"""
SALIENCY = "fit(model, optimizer)\nfor batch, in loader: model(batch.requires_grad_()).sum().backward()\n"
SHORT = "for _ in range(5):\n    optimizer = sgd(model)\n    for batch in loader: step(model, optimizer, batch)\n"
UNSHARED = {
    "a probe in each validation": (PROBE, ""),
    "a probe in each step": (ALONG, "steps along"),
    "adversarial inputs": (ATTACK, ""),
    "a calibration": (CALIBRATION, "no training loop"),
    "gradients without a step": (SALIENCY, ""),
    "short repetitions": (SHORT, "fewer than 20 steps"),
}


@pytest.mark.parametrize("script", forms(UNSHARED))
async def test_other_uses_of_an_optimizer_begin_no_training(nodes: Nodes, script: tuple[str, str]) -> None:
    code, warning = script
    node = start(nodes, ONE + code)
    assert await node.ended() == 0, node.text()
    assert trainings_of(node) == 1
    assert [warning in line for line in node.script_warnings()] == [True] * bool(warning)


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
async def test_after_a_restart_a_later_fold_does_not_get_an_earlier_ones_model(nodes: Nodes, code: str) -> None:
    node = start(nodes, code)
    assert await node.ended() == 0, node.text()
    assert told(node.text()) == [weights_in(node, 1), weights_in(node, 2)]
    alone = torch.tensor(told(await nodes.run_alone([str(nodes.folder / "train.py")])))
    assert torch.cdist(torch.tensor(told(node.text()))[:, 0], alone[:, 0]).argmin(1).tolist() == [0, 1]
    assert not node.script_warnings()


TRIALS = """
for trial in range(3):
    model = build(trial)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01 * (1 + (trial == 1) * int(sys.argv[1])))
    fit(model, optimizer)
    tell(model.weight.tolist())
"""


async def test_nodes_with_other_settings_make_only_that_training_alone(nodes: Nodes) -> None:
    (script := nodes.folder / "train.py").write_text(START + TRIALS)
    options = "--auto", "--wait-for-nodes=2", "--emulate-step-ms=30"
    a = nodes.start("a", *options, script=[str(script), "0"])
    b = nodes.start("b", *options, script=[str(script), "1"], seeds=[(await a.up()).self_member.address])
    assert (await a.ended(), await b.ended()) == (0, 0), a.text() + b.text()
    assert [one == other for one, other in zip(told(a.text()), told(b.text()), strict=True)] == [True, False, True]
    assert (a.text() + b.text()).count("makes training 2 alone, because the other nodes have other settings (lr") == 1


@pytest.mark.slow
async def test_two_ranks_go_through_the_folds_together(nodes: Nodes) -> None:
    code = 'torch.distributed.init_process_group("gloo")\n' + folds("fit(model, optimizer)")
    node = start(nodes, code, "--ranks=2")
    assert await node.ended() == 0, node.text()
    assert all(told(node.text()).count(weights_in(node, number)) == 2 for number in (1, 2, 3))


PLANS = {
    "folds with one file, stopped in the second": TrainingsPlan(
        keeps="file", one_file=True, splits=True, event="all stopped", event_at=0.75, epochs=3, batches=10
    ),
    "a late node in the second stage": TrainingsPlan(form="stages", event="late", event_at=0.6, epochs=3, batches=10),
}


@pytest.mark.parametrize("plan", forms(PLANS))
async def test_two_nodes_share_each_training_through_an_event(nodes: Nodes, plan: TrainingsPlan) -> None:
    assert not (await try_trainings(plan, nodes)).wrong
