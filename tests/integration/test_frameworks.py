"""Train with the real frameworks on two nodes, by the scripts of docs/reference/trainers.md and by others."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from adpsgd_node.checkpoint.models.stored_model import files_of
from support.node_process import NodeProcess, Nodes

PAGE = Path(__file__).parents[2] / "docs/reference/trainers.md"
SECTION = re.compile(r"^## ([^\n]+)$(?:(?!^## ).)*?^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
ALL = dict(SECTION.findall(PAGE.read_text()))
SCRIPTS = {name: ALL[name] for name in ("Transformers", "Lightning", "Accelerate")}
TOPICS = {name: code for name, code in ALL.items() if name not in SCRIPTS}
MOST_LINES = 10
SAMPLES = 2_000
EPOCHS = 8
LIMIT_S = 300.0
"""The frameworks alone take long to be imported where others use the processors."""
TOLERANCE = 2e-3

JOB = """
import atexit, json, torch
from torch import nn

class Data(torch.utils.data.Dataset):
    def __init__(self):
        generator = torch.Generator().manual_seed(1)
        self.inputs = torch.randn(SAMPLES, 8, generator=generator)
        self.seen = []
        atexit.register(lambda: json.dump(self.seen, open("seen.json", "w")))
    def __len__(self):
        return len(self.inputs)
    def __getitem__(self, index):
        self.seen.append(int(index))
        return self.item(self.inputs[index], self.inputs[index].sum().reshape(1))

def network():
    layers = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
    layers[0].requires_grad_(False)
    return layers

torch.manual_seed(0)
torch.set_num_threads(1)
"""

OWN = {
    "Transformers": """
class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network()
    def forward(self, inputs, targets):
        return {"loss": nn.functional.mse_loss(self.layers(inputs), targets)}
Data.item = lambda self, inputs, targets: {"inputs": inputs, "targets": targets}
data, model = Data(), Model()
""",
    "Lightning": """
from lightning.pytorch import LightningModule
class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = network()
    def training_step(self, batch):
        return nn.functional.mse_loss(self.layers(batch[0]), batch[1])
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)
Data.item = lambda self, inputs, targets: (inputs, targets)
data, model = Data(), Model()
""",
    "Accelerate": """
class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network()
    def forward(self, inputs):
        return self.layers(inputs)
Data.item = lambda self, inputs, targets: (inputs, targets)
data, model = Data(), Model()
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
""",
}
"""What `my_job.py` has for each framework: a model with a frozen layer, float and integer buffers."""

BEFORE = {
    "Accelerate": """
import adpsgd_node
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader
from my_job import data, model, optimizer
"""
}


TOPIC_JOBS = {
    "Warm-up and decay": OWN["Transformers"],
    "Streams": OWN["Transformers"]
    + """
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        order = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(1))
        return (data.item(row, row.sum().reshape(1)) for row in data.inputs[order])
stream = Stream()
def note(model, inputs, named):
    data.seen.extend(named["inputs"][:, 0].tolist())
model.register_forward_pre_hook(note, with_kwargs=True)
""",
    "Best model": OWN["Transformers"]
    + """
class Evaluated(Model):
    def forward(self, inputs, targets, return_loss=True):
        return super().forward(inputs, targets)
model, held_out = Evaluated(), torch.utils.data.Subset(data, range(100))
""",
    "Learning rate": OWN["Transformers"],
    "Unfreezing": OWN["Lightning"]
    + """
class Tuned(Model):
    def __init__(self):
        super().__init__()
        self.backbone = self.layers[:2]
    def configure_optimizers(self):
        return torch.optim.Adam([one for one in self.parameters() if one.requires_grad], lr=0.01)
model = Tuned()
""",
}


DIVIDED = """
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from adpsgd_node.integrations.lightning import AdpsgdCallback
from my_job import Model, data

class Divided(Model):
    def configure_model(self):
        for layer in (*self.layers, self.layers):
            fully_shard(layer, mesh=self.device_mesh["data_parallel"])

strategy = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)
trainer = Trainer(
    max_epochs=1000, accelerator="cpu", devices=2, strategy=strategy, enable_checkpointing=False, logger=False,
    callbacks=[AdpsgdCallback()],
)
trainer.fit(Divided(), DataLoader(data, batch_size=16, shuffle=True))
"""


LLAMA = """
import os
import torch
from accelerate.state import PartialState
from accelerate.utils import DistributedType
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
from adpsgd_node.integrations.transformers import AdpsgdCallback

torch.set_num_threads(1)
torch.manual_seed(0)
sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=64, max_position_embeddings=32, tie_word_embeddings=True, **sizes))
rows = (torch.arange(2000)[:, None] + 7 * torch.arange(17)) % 64
more = {"use_cpu": True}
if "RANK" in os.environ:  # Accelerate shards models only on GPUs: let it take the CPU for one
    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    PartialState._prepare_backend = lambda *_, **__: ("gloo", DistributedType.MULTI_GPU)
    more = {"fsdp": True, "fsdp_config": {"fsdp_version": 2}}
arguments = TrainingArguments(
    "trainer", per_device_train_batch_size=16, num_train_epochs=1000, learning_rate=0.003, save_strategy="no",
    report_to=[], **more,
)
data = [{"input_ids": row, "labels": row} for row in rows]
Trainer(model, arguments, train_dataset=data, callbacks=[AdpsgdCallback()]).train()
print("parameters are", type(next(model.parameters())).__name__, flush=True)
"""
INDEX = "model.safetensors.index.json"

GPT2 = """
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
from adpsgd_node.integrations.transformers import AdpsgdCallback

torch.manual_seed(0)
torch.set_num_threads(1)
shape = {"vocab_size": 64, "n_positions": 16, "n_embd": 32, "n_layer": 2, "n_head": 2}
model = GPT2LMHeadModel(GPT2Config(bos_token_id=0, eos_token_id=0, **shape))
model.transformer.wpe.requires_grad_(False)
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (500, 16))]
arguments = TrainingArguments(
    "trainer", per_device_train_batch_size=10, num_train_epochs=1000, save_strategy="no", report_to="none", use_cpu=True
)
Trainer(model, arguments, train_dataset=data, callbacks=[AdpsgdCallback()]).train()
torch.save(model.state_dict(), "trained.pt")
"""


def loss_of(model: Path) -> float:
    """Evaluate a written model without any framework."""
    tensors = {name.partition("layers.")[2]: value for name, value in load_file(model).items()}
    inputs = np.random.default_rng(5).standard_normal((1000, 8))
    hidden = inputs @ tensors["0.weight"].T + tensors["0.bias"]
    spread = np.sqrt(tensors["1.running_var"] + 1e-5)
    hidden = (hidden - tensors["1.running_mean"]) / spread * tensors["1.weight"] + tensors["1.bias"]
    answers = hidden @ tensors["2.weight"].T + tensors["2.bias"]
    return float(np.square(answers[:, 0] - inputs.sum(1)).mean())


def assert_one_model(nodes: list[NodeProcess]) -> None:
    first, second = (load_file(node.model) for node in nodes)
    assert first.keys() == second.keys()
    for name, value in first.items():
        size = 1.0 if name.endswith("running_mean") else max(1e-12, np.abs(value.astype(float)).max())
        gap = np.abs(value.astype(float) - second[name]).max() / size
        assert gap <= (0.1 if name.endswith("num_batches_tracked") else TOLERANCE), f"{name}: {gap:.2g} apart"


async def end_of(node: NodeProcess) -> None:
    await node.until(lambda: node.process.poll() is not None, "its end", LIMIT_S)
    assert node.process.returncode == 0, node.text()


async def train_on_two(nodes: Nodes, script: Path, options: tuple[str, ...], *of_the_first: str) -> list[NodeProcess]:
    """Run a script on two nodes until both have ended well."""
    first = nodes.start("n0", *options, *of_the_first, script=[str(script)])
    seeds = [(await first.up()).self_member.address]
    group = [first, nodes.start("n1", *options, script=[str(script)], seeds=seeds)]
    for node in group:
        await end_of(node)
    return group


def assert_loaded(folder: Path, trained: Path) -> None:
    """Compare what `from_pretrained` loads from a folder with the model that the script had at its end."""
    from transformers import AutoModelForCausalLM  # takes seconds, which every process of the tests would need

    model, notes = AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not notes["missing_keys"]
    assert not notes["unexpected_keys"]
    loaded, expected = model.state_dict(), torch.load(trained)
    assert loaded.keys() == expected.keys()
    assert all(torch.equal(value, expected[name]) for name, value in loaded.items())
    assert model.lm_head.weight is model.transformer.wte.weight


def test_the_page_has_a_short_script_for_each_framework() -> None:
    assert SCRIPTS.keys() == OWN.keys()
    assert TOPICS.keys() == TOPIC_JOBS.keys()
    for name, code in ALL.items():
        assert len(code.strip().splitlines()) <= MOST_LINES, name


@pytest.mark.guarantee
@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize("framework", OWN)
async def test_two_nodes_train_one_model(nodes: Nodes, framework: str) -> None:
    code = BEFORE.get(framework, "") + SCRIPTS[framework]
    script = nodes.folder / "train.py"
    script.write_text(code)
    (nodes.folder / "my_job.py").write_text(JOB.replace("SAMPLES", str(SAMPLES)) + OWN[framework])
    options = (f"--epochs={EPOCHS}", "--emulate-step-ms=5", "--cold-start-timeout=60", "--tolerance=1e-4")
    group = await train_on_two(nodes, script, options)
    assert_one_model(group)
    assert loss_of(group[0].model) < 4, "of 8 at first"
    seen = [json.loads((node.folder / "seen.json").read_text()) for node in group]
    # Each node first reads the same few samples, by which the nodes compare their data. Then the two share the epoch.
    assert len(set(seen[0][128:192]) & set(seen[1][128:192])) < 32


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "framework",
    [each if each == "Transformers" else pytest.param(each, marks=pytest.mark.campaign) for each in OWN],
)
async def test_a_node_of_two_ranks_trains_one_model_with_one_of_one(nodes: Nodes, framework: str) -> None:
    script = nodes.folder / "train.py"
    script.write_text(BEFORE.get(framework, "") + SCRIPTS[framework])
    job = JOB.replace('"seen.json"', """f"seen{__import__('os').environ.get('RANK', 0)}.json\"""")
    (nodes.folder / "my_job.py").write_text(job.replace("SAMPLES", str(SAMPLES)) + OWN[framework])
    options = (f"--epochs={EPOCHS}", "--emulate-step-ms=20", "--cold-start-timeout=60", "--tolerance=1e-4")
    group = await train_on_two(nodes, script, options, "--ranks=2")
    assert_one_model(group)
    assert loss_of(group[0].model) < 4, "of 8 at first"
    seen = [json.loads((group[0].folder / f"seen{rank}.json").read_text()) for rank in range(2)]
    assert len(set(seen[0][:64]) & set(seen[1][:64])) < 8, "each rank has its own part"


@pytest.mark.campaign
@pytest.mark.timeout(600)
async def test_lightning_trains_a_model_that_two_ranks_shard(nodes: Nodes) -> None:
    (nodes.folder / "train.py").write_text(DIVIDED)
    (nodes.folder / "my_job.py").write_text(JOB.replace("SAMPLES", str(SAMPLES)) + OWN["Lightning"])
    node = nodes.start("n0", f"--epochs={EPOCHS}", "--ranks=2", script=[str(nodes.folder / "train.py")])
    await end_of(node)
    assert loss_of(node.model) < 4, "of 8 at first"


@pytest.mark.campaign
@pytest.mark.timeout(600)
async def test_transformers_shards_a_model_between_two_ranks_and_trains_it_with_a_whole_one(nodes: Nodes) -> None:
    script = nodes.folder / "train.py"
    script.write_text(LLAMA)
    options = ("--epochs=6", "--emulate-step-ms=20", "--cold-start-timeout=60", "--tolerance=1e-4")
    group = await train_on_two(nodes, script, options, "--ranks=2")
    assert "parameters are DTensor" in group[0].text()
    assert_one_model(group)
    from transformers import AutoModelForCausalLM

    row = (5 + 7 * torch.arange(17)) % 64
    for node in group:
        model = AutoModelForCausalLM.from_pretrained(node.model.parent)
        assert model(input_ids=row[None], labels=row[None]).loss < 1, "of 4.2 at first"


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("topic", TOPIC_JOBS)
async def test_the_script_of_each_topic_trains_one_model(nodes: Nodes, topic: str) -> None:
    script = nodes.folder / "train.py"
    script.write_text(TOPICS[topic])
    samples = 50_000 if topic == "Streams" else SAMPLES
    (nodes.folder / "my_job.py").write_text((JOB + TOPIC_JOBS[topic]).replace("SAMPLES", str(samples)))
    step_ms = 40 if topic == "Streams" else 10  # the second node is to come while the first reads
    options = (
        f"--samples={EPOCHS * SAMPLES}",
        f"--emulate-step-ms={step_ms}",
        "--cold-start-timeout=60",
        "--tolerance=1e-4",
    )
    group = await train_on_two(nodes, script, options)
    assert_one_model(group)
    seen = [set(json.loads((node.folder / "seen.json").read_text())) for node in group]
    if topic == "Streams":
        assert len(seen[1]) > SAMPLES, "it came too late to tell"
        assert len(seen[0] & seen[1]) < 0.05 * len(seen[1]), "a late joiner trains on what the first has had"


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_from_pretrained_loads_a_model_in_several_files(nodes: Nodes) -> None:
    script = nodes.folder / "train.py"
    script.write_text(GPT2)
    options = ("--epochs=4", "--emulate-step-ms=5", "--cold-start-timeout=60", "--max-shard-size=20kB")
    group = await train_on_two(nodes, script, options)
    first = group[0]
    for node in group:
        output = node.folder / "out"
        assert not node.model.exists()
        assert len(files_of(node.model)) > 3
        assert_loaded(output, node.folder / "trained.pt")

    output = first.folder / "out"
    again = nodes.start("n0", *options, f"--output={output}", script=[str(script)])
    assert await again.ended() == 16, again.text()
    assert f"is finished: its final model is {output / INDEX}" in again.text()

    lost = files_of(first.model)[1]
    lost.unlink()
    repaired = nodes.start("n0", *options, f"--output={output}", "--cold-start-timeout=1", script=[str(script)])
    await end_of(repaired)
    assert f"{lost} is missing" in repaired.text()
    assert_loaded(output, repaired.folder / "trained.pt")
