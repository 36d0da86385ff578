"""`adpsgd-node up --auto` trains a script without any change, or says which lines to add; the last line is true."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file

from support.node_process import NodeProcess, Nodes
from support.typed_page import held_out_loss, regression_script

START = """
import os, sys, time, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
torch.set_num_threads(1)
inputs = torch.randn(1280, 8, generator=torch.Generator().manual_seed(0))
data, model = TensorDataset(inputs, inputs.sum(1, keepdim=True)), nn.Linear(8, 1)
"""
SGD = START + "optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.01), DataLoader(data, 64, shuffle=True)\n"
STEP = "optimizer.zero_grad(); model(inputs).square().mean().backward(); optimizer.step()"
LOOP = f"for epoch in range(4):\n    for inputs, _ in loader:\n        {STEP}\n"
JOIN = "import adpsgd_node\nnode = adpsgd_node.join(model, optimizer{})\n"


def start(nodes: Nodes, code: str, *options: str, name: str = "a", **more) -> NodeProcess:
    (script := nodes.folder / f"{name}.py").write_text(code)
    return nodes.start(name, "--max-restarts=0", *options, script=[str(script)], **more)


async def test_the_regression_example_saves_the_runs_model_on_both_nodes(nodes: Nodes) -> None:
    wait = f"print('ready', flush=True)\nwhile not os.path.exists({str(nodes.folder / 'go')!r}): time.sleep(0.02)\n"
    code = START + wait + regression_script(1280)
    options = ("--auto", "--emulate-step-ms=25", "--tolerance=1e-5")
    a = start(nodes, code, *options)
    b = start(nodes, code, *options, name="b", seeds=[(await a.up()).self_member.address])
    for node in (a, b):
        await node.says("ready")
    (nodes.folder / "go").touch()
    for node in (a, b):
        assert await node.ended() == 0, node.text()
        assert node.text().count("model (Sequential), trained by optimizer (AdamW)") == 1
        assert "data:    loader (DataLoader), with " in node.text()
        assert "training is finished" in node.text()
        assert not node.script_warnings()
        saved = torch.load(node.folder / "model.pt")
        torch.testing.assert_close(saved, load_file(node.model), rtol=0, atol=0)
        torch.testing.assert_close(saved, load_file(a.model), rtol=0, atol=1e-3)
        assert held_out_loss(node.text()) < 0.6  # 0.48 under plain Python


async def test_a_script_without_training_ends_with_the_lines_to_add(nodes: Nodes) -> None:
    node = start(nodes, START, "--auto", "--epochs=4")
    assert await node.ended() != 0
    assert "--auto found no training in this script" in node.text()
    assert "loader = node.loader(loader)" in node.text()


@pytest.mark.slow
async def test_a_script_trains_towards_any_number_of_epochs(nodes: Nodes) -> None:
    await start(nodes, SGD + LOOP + "    print('ended', epoch, flush=True)", "--auto", "--epochs=1e30").says("ended 1")


async def test_a_script_that_joins_itself_is_left_alone(nodes: Nodes) -> None:
    patched = "assert not hasattr(DataLoader.__iter__, '__wrapped__')\n"
    code = SGD + JOIN.format("") + patched + "loader = node.loader(loader)\n" + LOOP + "\nnode.finish()\n"
    node = start(nodes, code, "--auto", "--epochs=4")
    assert await node.ended() == 0, node.text()
    assert "--auto:" not in node.text()


@pytest.mark.slow
@pytest.mark.parametrize("way_out", ["break", "return", "raise StopIteration"])
async def test_without_a_target_a_script_saves_the_runs_model_or_is_told_that_it_has_not(nodes: Nodes, way_out: str):
    code = f"""
print("ready", flush=True)
while not os.path.exists({str(nodes.folder / "go")!r}): time.sleep(0.02)
def fit(left):
    while True:
        for inputs, _ in loader:
            {STEP}
        if not (left := left - 1): {way_out}
try: fit(8)
except StopIteration: pass
torch.save(model.state_dict(), "model.pt")
"""
    # After `raise`, the script saves before the final averaging. With agreements, that is its last epoch's model.
    options = ("--auto", "--emulate-step-ms=25", *["--no-agree-on-epochs"] * ("raise" in way_out))
    a = start(nodes, SGD + code, *options)
    b = start(nodes, SGD + code, *options, name="b", seeds=[(await a.up()).self_member.address])
    for node in (a, b):
        await node.says("ready")
    (nodes.folder / "go").touch()
    for node in (a, b):
        assert await node.ended() == 0, node.text()
        assert ("this node's own model" in node.text()) == ("raise" in way_out)
        if "raise" not in way_out:
            torch.testing.assert_close(torch.load(node.folder / "model.pt"), load_file(node.model), rtol=0, atol=0)


async def test_a_restarted_script_does_not_stop_early_in_the_epochs_that_it_skips(nodes: Nodes) -> None:
    code = f"""
again, best, waited = os.path.exists("crashed"), float("inf"), 0
for epoch in range(8):
    for inputs, _ in loader:
        {STEP}
    with torch.no_grad():
        loss = model(data.tensors[0]).square().mean().item()
    if loss < best:
        best, waited = loss, 0
    else:
        waited += 1
    if waited == 2:
        break
    if epoch == 5 and not again:
        open("crashed", "w").close()
        raise ConnectionError
print("last epoch", epoch)
"""
    node = start(nodes, SGD + code, "--auto", "--max-restarts=1", "--replay-epochs")
    assert await node.ended() == 0, node.text()
    assert "the script skips epochs 0 to 5" in node.text()
    assert "last epoch 7" in node.text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "target", "said"),
    [
        (JOIN.format("") + "loader = node.loader(loader)\n" + LOOP, "--epochs=8", "5120 samples, 50% of its target"),
        (JOIN.format(", batch_size=64") + LOOP, "--samples=1280", "5120 samples, 400% of its target of 1280"),
        (JOIN.format(", batch_size=64"), "--samples=1280", "no node has called optimizer.step()"),
    ],
    ids=["too few", "too many", "none"],
)
async def test_the_last_line_warns_of_a_missed_target(nodes: Nodes, code: str, target: str, said: str) -> None:
    node = start(nodes, SGD + code + "node.finish()\n", target, "--emulate-step-ms=20")
    assert await node.ended() == 0, node.text()
    (line,) = (line for line in node.text().splitlines() if "training has ended, but" in line)
    assert " WARNING " in line
    assert said in line
    assert "training is finished" not in node.text()


async def test_epochs_without_any_size_of_the_data_are_refused(nodes: Nodes) -> None:
    node = start(
        nodes, SGD + JOIN.format(", batch_size=64") + f"while not node.should_stop:\n    {STEP}\n", "--epochs=2"
    )
    assert await node.ended() == 2
    assert "loader = node.loader(loader)" in node.last_error()


async def test_the_count_of_steps_is_the_target_unless_an_option_gives_one(nodes: Nodes) -> None:
    code = SGD + JOIN.format(", batch_size=64") + f"for step in node.steps(30):\n    {STEP}\n"
    node = start(nodes, code + "print('target', node.progress.target_samples, node.finish().samples_total)")
    assert await node.ended() == 0, node.text()
    assert "target 1920 1920" in node.text()


async def test_a_muted_script_that_restarts_is_warned_once_and_keeps_its_files(nodes: Nodes) -> None:
    code = f"""
import warnings
from torch import save
warnings.filterwarnings("ignore")
again, schedule = os.path.exists("epoch_0.pt"), torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, 30)
for epoch in range(6):
    for inputs, _ in loader:
        {STEP}; schedule.step()
    save(again, f"epoch_{{epoch}}.pt")
    with open(f"opened_{{epoch}}.pt", "wb") as file:
        save(again, file)
    if epoch == 2 and not again:
        raise ConnectionError
"""
    node = start(nodes, SGD + code, "--auto", "--epochs=5", "--max-restarts=1")
    assert await node.ended() == 0, node.text()
    (warning,) = node.script_warnings()
    assert "the learning rate has been 0" in warning
    assert node.text().count("INFO a from-script: the script skips epochs 0 to ") == 1
    for name in ("epoch", "opened"):
        assert [torch.load(node.folder / f"{name}_{epoch}.pt") for epoch in (0, 1, 4)] == [False, False, True]
