"""All scripts validate the same model wherever they validate, keep the same best one, and stop together."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from pathlib import Path

import pytest

from adpsgd_node.daemon.samples import FROZEN_S
from support.node_process import NodeProcess, Nodes
from support.sim_device import device_for_tests

TESTS = str(Path(__file__).parents[1])
START = """
import copy, hashlib, json, os, sys, time, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from adpsgd_node.core.agreement import budget
budget.FREE_S, budget.TRANSFER_SLACK_S = 600, 60  # a busy machine must not end a wait; see the tests of the budget
torch.set_num_threads(1)
NAME, FOLDER, NODES, RANK = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(os.environ.get("RANK", 0))
os.makedirs(f"{FOLDER}/{NAME}", exist_ok=True)
os.chdir(f"{FOLDER}/{NAME}")
torch.manual_seed(0)
inputs = torch.randn(1920, 8)
loader = DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True).sin()), 32, shuffle=True)
net = model = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 1))
convert = lambda tensor: tensor

def tell(word, value):
    os.write(1, f"{word}{RANK or ''} {json.dumps(value)}\\n".encode())

def digest():
    whole = (getattr(one, "full_tensor", lambda: one)() for one in net.state_dict().values())
    return hashlib.md5(b"".join(one.cpu().double().numpy().tobytes() for one in whole)).hexdigest()[:8]

def wait_for(path):
    while not os.path.exists(f"{FOLDER}/{path}"):
        time.sleep(0.01)  # until the test or another script has written it

steps = 0
def step(batch):
    global steps
    optimizer.zero_grad()
    nn.functional.mse_loss(model(convert(batch[0])), convert(batch[1])).backward()
    optimizer.step()
    if (steps := steps + 1) == 1:
        open(f"{FOLDER}/joined-{NAME}", "w").close()
        wait_for("all-have-joined")
    time.sleep(0.02)  # so that each node has a part of each epoch

def train():
    for batch in loader:
        step(batch)
"""
OPTIMIZER = "optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)\n"
EPOCHS = """
for epoch in range(4):
    train()
    tell("seen", digest())
"""
STOPPING = """
best, waited, best_epoch = 9.0, 0, 0
for epoch in range(40):
    train()
    tell("seen", digest())
    loss = {loss}
    if loss < best:
        best, waited, best_epoch = loss, 0, epoch
        torch.save(net.state_dict(), "best.pt")
    else:
        waited += 1
    if {test}:
        tell("stops", epoch)
        break
net.load_state_dict(torch.load("best.pt"))
tell("kept", digest())
"""
BEST_IN_EPOCH_1 = "abs(epoch - 1.0)"


async def together(
    nodes: Nodes, code: str, names: str = "ab", *options: str, own: dict[str, list[str]] | None = None
) -> list[NodeProcess]:
    """Start a node for each letter. No script makes its second step before all train. own: options by name."""
    (script := nodes.folder / "train.py").write_text(START + code)
    for path in nodes.folder.glob("*joined*"):
        path.unlink()
    group: list[NodeProcess] = []
    for name in names:
        seeds = [(await group[0].up()).self_member.address] if group else []
        given = ["--auto", f"--output={nodes.folder / 'runs' / name}", *options, *(own or {}).get(name, ())]
        arguments = [str(script), name, str(nodes.folder), str(len(names))]
        group.append(nodes.start(name, *given, script=arguments, seeds=seeds, fresh="--ranks=2" in given))
    for node in group:
        await node.until((nodes.folder / f"joined-{node.name}").exists, "its first step", 180)
    for node in group:
        await node.wait_for(
            lambda status: sum(one.member.phase.name == "TRAINING" for one in status.members) == len(names)
        )
    (nodes.folder / "all-have-joined").touch()
    return group


def told(node: NodeProcess, word: str) -> list:
    lines = (line.partition(f" {word} ")[2] for line in node.text().splitlines())
    return [json.loads(line) for line in lines if line and line[0] in '"-0123456789[' and " " not in line]


async def ended(group: list[NodeProcess]) -> None:
    for node in group:
        assert await node.ended() == 0, node.text()


def assert_alike(group: list[NodeProcess], *words: str) -> None:
    for word in words:
        values = [told(node, word) for node in group]
        assert values[0], group[0].text()
        assert values == [values[0]] * len(group), "\n".join(node.text() for node in group)


def warnings_of(node: NodeProcess) -> list[str]:
    """Return the warnings, apart from those about the scripts' different names, and about a busy machine."""
    lines = (line for line in node.text().splitlines() if "WARNING" in line or "Warning:" in line)
    return [line for line in lines if "arguments" not in line and "no action needed" not in line]


@pytest.mark.guarantee
async def test_all_scripts_validate_one_model_keep_the_same_best_one_and_stop_together(nodes: Nodes) -> None:
    group = await together(nodes, OPTIMIZER + STOPPING.format(loss=BEST_IN_EPOCH_1, test="waited >= 2"), "abc")
    await ended(group)
    assert_alike(group, "seen", "stops", "kept")
    assert len(set(told(group[0], "seen"))) == 4
    assert told(group[0], "kept") == [told(group[0], "seen")[1]]
    for node in group:
        assert "training is finished" in node.text()
        assert "own model" not in node.text()
        assert not warnings_of(node)


FORMS = {
    "plain": OPTIMIZER + EPOCHS,
    "every fifth epoch": OPTIMIZER + EPOCHS.replace("4", "10").replace("tell(", "if epoch % 5 == 4: tell("),
    "bfloat16": "model.bfloat16()\nconvert = torch.Tensor.bfloat16\n" + OPTIMIZER + EPOCHS,
    "accelerate": OPTIMIZER
    + "from accelerate import Accelerator\n"
    + "model, optimizer, loader = Accelerator(cpu=True).prepare(model, optimizer, loader)\n"
    + EPOCHS,
}


@pytest.mark.slow
@pytest.mark.parametrize("code", FORMS.values(), ids=FORMS)
async def test_each_validated_model_is_the_same_bit_for_bit_also_the_last(nodes: Nodes, code: str) -> None:
    group = await together(nodes, code)
    await ended(group)
    assert_alike(group, "seen")


NOT_AVERAGED = {
    "whole numbers": 'net.register_buffer("seen", torch.zeros(2, dtype=torch.long))',
    "floats": 'net.register_buffer("seen", torch.zeros(2))',
    "a frozen parameter": "net.seen = nn.Parameter(torch.zeros(2), requires_grad=False)",
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", NOT_AVERAGED)
async def test_a_tensor_that_is_not_averaged_is_one_nodes_only_while_the_scripts_validate(nodes: Nodes, kind) -> None:
    counting = f"""
{NOT_AVERAGED[kind]}
net.register_forward_hook(lambda *_: net.seen.data["ab".index(NAME)].add_(1).sum() and None)
"""
    loop = EPOCHS.replace(
        "    train()\n", "    train()\n    tell('others', int(net.seen['ba'.index(NAME)] * (epoch < 3)))\n"
    )
    group = await together(nodes, counting + OPTIMIZER + loop)
    await ended(group)
    assert_alike(group, "seen")
    # A node that joins copies the count of the other's first step.
    assert [max(told(node, "others")) <= 1 for node in group] == [True, True]
    assert not [line for node in group for line in warnings_of(node) if "changes frozen parameters" not in line]


@pytest.mark.slow
async def test_nodes_agree_after_a_pass_that_never_asks_for_its_end(nodes: Nodes) -> None:
    taken = "    batches = iter(loader)\n    for index in range(len(loader)): step(next(batches))"
    group = await together(nodes, OPTIMIZER + EPOCHS.replace("    train()", taken))
    await ended(group)
    assert_alike(group, "seen")


TRANSFORMERS = """
import transformers
class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net
    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.net(x), labels)}
class Watch(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        open(f"{FOLDER}/joined-{NAME}", "w").close()
        wait_for("all-have-joined")
        time.sleep(0.02)
    def on_evaluate(self, *_, **__):
        tell("seen", digest())
def scores(_, epochs=iter(range(99))):
    return {"distance": abs(next(epochs) - 1)}
rows = [{"x": x, "labels": y} for x, y in loader.dataset]
settings = transformers.TrainingArguments(
    "out", per_device_train_batch_size=32, num_train_epochs=20, eval_strategy="epoch", save_strategy="epoch",
    metric_for_best_model="distance", greater_is_better=False, report_to=[], disable_tqdm=True, use_cpu=True,
)
callbacks = [Watch(), transformers.EarlyStoppingCallback(2)]
transformers.Trainer(
    Model(), settings, train_dataset=rows, eval_dataset=rows[:8], compute_metrics=scores, callbacks=callbacks
).train()
"""


@pytest.mark.slow
async def test_trainers_of_transformers_evaluate_one_model_and_stop_together(nodes: Nodes) -> None:
    group = await together(nodes, TRANSFORMERS)
    await ended(group)
    assert_alike(group, "seen")
    assert len(told(group[0], "seen")) == 4
    assert all("training is finished" in node.text() and "only among" not in node.text() for node in group)


SAVED_ELSEWHERE = """
for epoch in range(3):
    train()
    net.{away}
    tell("seen", digest())
    net.{back}
"""
WITH_TEACHER = """
teacher = nn.Linear(8, 1).requires_grad_(False).eval()

@torch.no_grad()
def predict(module):
    return module(inputs[:32]).sum().item()

for epoch in range(3):
    for batch in loader:
        predict(teacher)
        step(batch)
    tell("seen", predict(net.eval()))
    net.train()
"""


async def test_scripts_that_convert_their_model_to_save_it_save_the_same_one(nodes: Nodes) -> None:
    """On the CPU, only another dtype gives the parameters other memory, as `model.cpu()` does on a GPU."""
    group = await together(nodes, OPTIMIZER + SAVED_ELSEWHERE.format(away="double()", back="float()"))
    await ended(group)
    assert_alike(group, "seen")


async def test_a_validation_is_found_although_its_line_calls_a_teacher_in_each_step(nodes: Nodes) -> None:
    """All compiled modules are called from one line of torch, too."""
    group = await together(nodes, OPTIMIZER + WITH_TEACHER)
    await ended(group)
    assert_alike(group, "seen")


@pytest.mark.slow
@pytest.mark.parametrize("saves_from_host", [False, True])
async def test_nodes_agree_on_a_device(nodes: Nodes, saves_from_host: bool) -> None:
    device = device_for_tests()
    register = f"sys.path.append({TESTS!r})\nimport support.sim_device\nsupport.sim_device.register()\n"
    moved = f"model.to({device!r})\nconvert = lambda tensor: tensor.to({device!r})\n"
    loop = SAVED_ELSEWHERE.format(away="cpu()", back=f"to({device!r})") if saves_from_host else EPOCHS
    group = await together(nodes, register * (device == "sim") + moved + OPTIMIZER + loop)
    await ended(group)
    assert_alike(group, "seen")


@pytest.mark.slow
async def test_outbound_only_nodes_agree_also_below_each_other_in_the_tree(nodes: Nodes) -> None:
    group = await together(nodes, OPTIMIZER + EPOCHS, "abcd", own={name: ["--outbound-only"] for name in "bcd"})
    await ended(group)
    assert_alike(group, "seen")


RANKS = "torch.distributed.init_process_group('gloo')\n"
WRAPPERS = {
    "replicated": "model = nn.parallel.DistributedDataParallel(net)\n",
    "sharded": "from torch.distributed.fsdp import fully_shard\ndel net[1]\nfully_shard(net)\n",
}


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", WRAPPERS.values(), ids=WRAPPERS)
async def test_all_ranks_get_the_agreed_model_and_stop_together(nodes: Nodes, wrapper: str) -> None:
    loop = STOPPING.format(loss=BEST_IN_EPOCH_1, test="waited >= 2").partition("net.load")[0]
    loop = loop.replace('torch.save(net.state_dict(), "best.pt")', "pass")
    group = await together(nodes, RANKS + wrapper + OPTIMIZER + loop, "ab", "--ranks=2")
    await ended(group)
    assert_alike(group, "seen", "seen1", "stops", "stops1")
    assert told(group[0], "seen1") == told(group[0], "seen")
    assert all("training is finished" in node.text() for node in group)


@pytest.mark.slow
async def test_the_option_switches_agreement_and_vote_off(nodes: Nodes) -> None:
    code = OPTIMIZER + STOPPING.format(loss=BEST_IN_EPOCH_1, test="waited >= 2")
    group = await together(nodes, code, "ab", "--no-agree-on-epochs")
    await ended(group)
    assert set(told(group[0], "seen")).isdisjoint(told(group[1], "seen"))
    assert all("the scripts have left their loops" in node.text() for node in group)


@pytest.mark.slow
@pytest.mark.parametrize("test", ["waited == 2", "epoch - best_epoch > 1", "waited >= 2 or time.time() < 0"])
async def test_a_script_trains_on_until_most_have_voted_and_then_takes_its_own_branch(nodes: Nodes, test: str) -> None:
    code = OPTIMIZER + STOPPING.format(loss="abs(epoch - {'a': 1.0, 'b': 3.0, 'c': 8.0}[NAME])", test=test)
    group = await together(nodes, code, "abc")
    await ended(group)
    for node in group:
        assert len(told(node, "stops")) == 1, node.text()
        assert 5 <= told(node, "stops")[0] <= 7
        assert "training is finished" in node.text()
        assert "differs from" in node.text()


@pytest.mark.slow
@pytest.mark.parametrize("test", ["waited >= 9 or time.time() > 0 < epoch - 2", "waited >= 9 or loss > 1.5"])
async def test_scripts_that_leave_their_loops_in_another_way_end_the_run_without_a_warning(
    nodes: Nodes, test: str
) -> None:
    (node,) = await together(nodes, OPTIMIZER + STOPPING.format(loss=BEST_IN_EPOCH_1, test=test), "a")
    await ended([node])
    assert told(node, "stops") == [3]
    assert "the scripts have left their loops" in node.text()
    assert not warnings_of(node)


@pytest.mark.slow
async def test_the_patience_of_an_object_is_not_taken_for_the_length_of_the_run(nodes: Nodes) -> None:
    loop = """
class Stopper:
    best, waited = 5, 0
    def note(self, loss):
        if loss < self.best:
            self.best, self.waited = loss, 0
        else:
            self.waited += 1
stopper = Stopper()
for epoch in range(6):
    train()
    tell("seen", digest())
    stopper.note([6, 6, 4, 3, 2, 1][epoch])
    if stopper.waited >= 3:
        break
"""
    (node,) = await together(nodes, OPTIMIZER + loop, "a")
    await ended([node])
    assert len(set(told(node, "seen"))) == 6


@pytest.mark.slow
async def test_an_edit_continues_a_run_that_early_stopping_has_finished(nodes: Nodes) -> None:
    code = OPTIMIZER + STOPPING.format(loss=BEST_IN_EPOCH_1, test="waited >= 2")
    (first,) = await together(nodes, code, "a")
    await ended([first])
    assert told(first, "stops") == [3]
    assert "training is finished" in first.text()
    arguments = [str(nodes.folder / "train.py"), "a", str(nodes.folder), "1"]
    again = nodes.start("a", "--auto", f"--output={nodes.folder / 'runs' / 'a'}", script=arguments)
    assert await again.ended() == 16
    assert "is finished: its final model" in again.text()
    (edited,) = await together(nodes, code.replace("waited >= 2", "waited >= 5"), "a")
    await ended([edited])
    assert told(edited, "stops")[0] > 4, edited.text()
    assert len(set(told(edited, "seen"))) > 2
    assert "training is finished" in edited.text()


@pytest.mark.slow
async def test_a_script_resumes_from_its_own_checkpoint_of_an_agreed_model(nodes: Nodes) -> None:
    code = f"""{OPTIMIZER}
first = 0
if os.path.exists("last.pt"):
    state = torch.load("last.pt")
    net.load_state_dict(state["model"]), optimizer.load_state_dict(state["optimizer"])
    first = state["epoch"] + 1
for epoch in range(first, 6):
    train()
    torch.save(dict(model=net.state_dict(), optimizer=optimizer.state_dict(), epoch=epoch), "last.pt")
    tell("seen", digest())
    if epoch == 2: wait_for("never")
"""
    group = await together(nodes, code)
    for node in group:
        await node.until(lambda node=node: len(told(node, "seen")) == 3, "its third epoch")
    assert_alike(group, "seen")
    for node in group:
        os.killpg(node.pid, signal.SIGKILL)
        await node.ended()
    group = await together(nodes, code)
    await ended(group)
    assert_alike(group, "seen")
    assert len(told(group[0], "seen")) == 3


@pytest.mark.slow
async def test_nodes_agree_without_one_that_is_frozen_even_if_it_coordinates(nodes: Nodes) -> None:
    freeze = (
        "    if (NAME, epoch) == ('a', 1): open('../frozen', 'w').close()\n    if epoch == 1: wait_for('goes-on')\n"
    )
    group = await together(
        nodes, OPTIMIZER + EPOCHS.replace("4", "7") + freeze + "    if epoch == 5: wait_for('thawed')\n", "abc"
    )
    frozen, *others = group
    await frozen.until((nodes.folder / "frozen").exists, "its second epoch")
    frozen.signal(signal.SIGSTOP)
    (nodes.folder / "goes-on").touch()
    for node in others:
        await node.until(lambda node=node: len(told(node, "seen")) == 6, "its sixth epoch")
    assert_alike(others, "seen")
    frozen.signal(signal.SIGCONT)
    (nodes.folder / "thawed").touch()
    await ended(group)


BY_STEPS = """
average = copy.deepcopy(net)
count = 0
for epoch in range(3):
    for batch in loader:
        step(batch)
        with torch.no_grad():
            for own, value in zip(average.parameters(), net.state_dict().values()):
                own.lerp_(value, 0.1)
        if (count := count + 1) % 25 == 0:
            with torch.no_grad():
                tell("seen", net(inputs[:64]).abs().sum().item())
                tell("average", average(inputs[:64]).abs().sum().item())
"""


@pytest.mark.extended
async def test_scripts_that_validate_by_steps_see_one_model_and_one_moving_average(nodes: Nodes) -> None:
    group = await together(nodes, "del net[1]\n" + OPTIMIZER + BY_STEPS)
    await ended(group)
    assert_alike(group, "seen", "average")
    assert len(set(told(group[0], "seen") + told(group[0], "average"))) == 14


@pytest.mark.slow
async def test_ranks_agree_where_the_interval_leads_to_expect_a_validation(nodes: Nodes) -> None:
    loop = """
count = 0
for epoch in range(3):
    for batch in loader:
        step(batch)
        if (count := count + 1) % 25 == 0 and RANK == 0:
            tell("seen", digest())
"""
    group = await together(nodes, RANKS + WRAPPERS["replicated"] + OPTIMIZER + loop, "ab", "--ranks=2")
    await ended(group)
    assert told(group[0], "seen")[1:] == told(group[1], "seen")[1:]
    assert len(told(group[0], "seen")) >= 3


@pytest.mark.slow
async def test_ranks_that_all_validate_agree_at_the_first_time_and_after_new_statistics(nodes: Nodes) -> None:
    loop = """
from adpsgd_node.trainer.ranks import meeting
meeting.MEETING_S = 600  # a busy machine must not end a wait
count = 0
for epoch in range(3):
    for batch in loader:
        step(batch)
        if (count := count + 1) % 25 == 0 and count <= 150:  # the run may end a few steps ahead of its scripts
            with torch.no_grad():
                model(inputs[:64] * ord(NAME))  # in training mode, so the statistics are this node's own
                model.eval()
                model(inputs)
                model.train()
            tell("seen", digest())
"""
    group = await together(nodes, RANKS + WRAPPERS["replicated"] + OPTIMIZER + loop, "ab", "--ranks=2")
    await ended(group)
    assert_alike(group, "seen", "seen1")
    assert told(group[0], "seen1") == told(group[0], "seen")
    assert len(set(told(group[0], "seen"))) >= 3


async def with_late_node(nodes: Nodes, code: str) -> list[NodeProcess]:
    """Start `b` once the script of `a` has written `alone`."""
    (script := nodes.folder / "train.py").write_text(START + code)
    (nodes.folder / "all-have-joined").touch()
    first = nodes.start("a", "--auto", script=[str(script), "a", str(nodes.folder), "2"])
    await first.until((nodes.folder / "alone").exists, "its first epochs", 180)
    seeds = [(await first.up()).self_member.address]
    return [first, nodes.start("b", "--auto", script=[str(script), "b", str(nodes.folder), "2"], seeds=seeds)]


KEEPS = {
    "in a file": STOPPING,
    "in memory": STOPPING.replace(
        'torch.save(net.state_dict(), "best.pt")', "kept = copy.deepcopy(net.state_dict())"
    ).replace('torch.load("best.pt")', "kept"),
}


@pytest.mark.slow
@pytest.mark.parametrize("keeps", KEEPS.values(), ids=KEEPS)
@pytest.mark.parametrize("best_epoch", [1, 6], ids=["after the best epoch", "before it"])
async def test_a_late_node_ends_with_the_best_model_and_no_warning(nodes: Nodes, keeps: str, best_epoch: int) -> None:
    gate = "    if (NAME, epoch) == ('a', 3): open('../alone', 'w').close(); wait_for('joined-b')\n    loss ="
    # The node sets this counter to the steps of the model that the script has, so the score belongs to that model.
    score = f"abs(net[1].num_batches_tracked.item() / 60 - 1 - {best_epoch})"
    group = await with_late_node(
        nodes, OPTIMIZER + keeps.format(loss=score, test="waited >= 6").replace("    loss =", gate)
    )
    await ended(group)
    assert_alike(group, "kept", "stops")
    assert told(group[0], "kept")[0] in told(group[0], "seen")[best_epoch - 1 : best_epoch + 1]
    assert not warnings_of(group[1])


@pytest.mark.slow
async def test_a_script_that_goes_on_after_the_other_node_has_ended_gets_the_best_model(nodes: Nodes) -> None:
    gate = "    if (NAME, epoch) == ('b', 0): wait_for('a-has-ended')\n    loss ="
    score = "abs(net[1].num_batches_tracked.item() / 60 - 3)"
    code = STOPPING.format(loss=score, test="False").replace("range(40)", "range(5)").replace("    loss =", gate)
    a, b = await together(nodes, "budget.FREE_S = 2\n" + OPTIMIZER + code)
    await ended([a])
    (nodes.folder / "a-has-ended").touch()
    await ended([b])
    assert_alike([a, b], "kept")
    assert told(a, "kept")[0] in told(a, "seen")[1:4]


@pytest.mark.slow
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
async def test_a_late_node_that_is_stopped_after_its_first_save_ends_with_the_best_model(nodes: Nodes, stop) -> None:
    gates = """    if (NAME, epoch) == ("a", 3): open("../alone", "w").close(); wait_for("b-is-back")
    if (NAME, epoch) == ("b", 3): open("../b-is-back", "w").close()
    if NAME == "b" and not os.path.exists("../saved"): open("../saved", "w").close(); wait_for("stopped")
    if waited"""
    score = "abs(net[1].num_batches_tracked.item() / 60 - 3)"
    code = OPTIMIZER + STOPPING.format(loss=score, test="waited >= 4").replace("    if waited", gates)
    (script := nodes.folder / "train.py").write_text(START + code)
    (nodes.folder / "all-have-joined").touch()

    def start(name: str, *seeds: str) -> NodeProcess:
        arguments = [str(script), name, str(nodes.folder), "2"]
        return nodes.start(name, "--auto", f"--output={nodes.folder / 'runs' / name}", script=arguments, seeds=seeds)

    first = start("a")
    await first.until((nodes.folder / "alone").exists, "its first epochs", 180)
    late = start("b", seed := (await first.up()).self_member.address)
    await late.until((nodes.folder / "saved").exists, "its first save", 180)
    late.signal(stop)
    if stop == signal.SIGTERM:
        await late.says("this node is leaving the run")
        (nodes.folder / "stopped").touch()
    await late.ended()
    await ended(group := [first, start("b", seed)])
    assert_alike(group, "kept")
    assert told(first, "kept") == [told(first, "seen")[2]]


@pytest.mark.slow
@pytest.mark.parametrize("skips", [True, False], ids=["skipped", "applied"])
async def test_a_last_batch_that_overflows_is_judged_by_the_parameters(nodes: Nodes, skips: bool) -> None:
    loop = f"""
scaler = torch.amp.GradScaler("cpu", enabled={skips})
model = nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
for epoch in range(20):
    for index, batch in enumerate(loader):
        optimizer.zero_grad()
        overflow = float("inf") if (epoch, index) == (2, 59) else 1.0
        scaler.scale(overflow * nn.functional.mse_loss(model(batch[0]), batch[1])).backward()
        scaler.step(optimizer)
        scaler.update()
    if time.time() > 0 and epoch == 2:
        break
"""
    (script := nodes.folder / "train.py").write_text(START + loop)
    node = nodes.start("a", "--auto", "--max-restarts=0", script=[str(script), "a", str(nodes.folder), "1"])
    assert (await node.ended() == 0, node.model.exists()) == (skips, skips), node.text()


@pytest.mark.slow
async def test_the_steps_of_a_script_whose_daemon_is_frozen_do_not_count(nodes: Nodes) -> None:
    loop = """
for epoch in range(40):
    train()
    tell("epoch", epoch)
    open(f"epoch-{epoch}", "w").close()
    if NAME == "a" or os.path.exists("../holds"):
        tell("held", epoch)
        wait_for("goes-on")
"""
    healthy, frozen = await together(nodes, OPTIMIZER + loop)
    await healthy.until(lambda: told(healthy, "held"), "its first epoch")
    before, epochs = await frozen.status(), len(told(frozen, "epoch"))
    frozen.signal(signal.SIGSTOP)
    await asyncio.sleep(FROZEN_S + 1)  # no event marks that a freeze has lasted so long
    await frozen.until(lambda: (nodes.folder / "b" / f"epoch-{epochs + 3}").exists(), "three epochs alone")
    (nodes.folder / "holds").touch()
    frozen.signal(signal.SIGCONT)
    await frozen.until(lambda: told(frozen, "held"), "the end of its epoch")
    after = await frozen.status()
    assert after.samples_total - before.samples_total < after.samples - before.samples - 2 * 1920
