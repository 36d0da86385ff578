"""Real nodes train on the same data in one order, which follows from the seed of the node that starts the run."""

from __future__ import annotations

import json
from collections import Counter

import pytest

from adpsgd_node.trainer.data.order import ShuffledOrder
from support.node_process import Nodes

SIZE, BATCH, EPOCHS = 320, 8, 3
SCRIPT = f"""
import json, os, sys, time, torch
from torch.utils.data import DataLoader
gate, seed = sys.argv[1], int(sys.argv[2]) + int(os.environ.get("RANK", 0))
model, seen = torch.nn.Linear(1, 1), []
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
BEFORE
print("at the gate", flush=True)
while not os.path.exists(gate):
    time.sleep(0.02)
loader = WRAP(DataLoader(data, {BATCH}, shuffle=True, generator=torch.Generator().manual_seed(seed)))
for epoch in range({EPOCHS}):
    for batch in loader:
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        seen += batch.tolist()
json.dump(dict(seen=seen, data=data, classes=list(set("abcdefghijkl"))), open(f"seen{{seed}}.json", "w"))
"""
JOINS = f"import adpsgd_node\nnode, data = adpsgd_node.join(model, optimizer), list(range({SIZE}))"


async def train(nodes: Nodes, code: str, *options: str, first: tuple[str, ...] = ()) -> list[dict]:
    """Train on two nodes whose scripts have the seeds 11 and 21; return what each process has noted."""
    (script := nodes.folder / "train.py").write_text(code)
    gate, options = nodes.folder / "go", (*options, f"--epochs={EPOCHS}", "--emulate-step-ms=40")
    a = nodes.start("a", *options, *first, script=[str(script), str(gate), "11"])
    await a.says("at the gate")
    b = nodes.start("b", *options, script=[str(script), str(gate), "21"], seeds=[(await a.up()).self_member.address])
    await b.says("at the gate")
    gate.touch()
    for node in (a, b):
        assert await node.ended() == 0, node.text()
    return [json.loads(path.read_text()) for node in (a, b) for path in sorted(node.folder.glob("seen*.json"))]


@pytest.mark.guarantee
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "ranks", [pytest.param(1, marks=pytest.mark.extended), pytest.param(2, marks=pytest.mark.slow)]
)
async def test_the_first_nodes_seed_holds_for_all_nodes_and_ranks(nodes: Nodes, ranks: int) -> None:
    code = SCRIPT.replace("BEFORE", JOINS).replace("WRAP", "node.loader") + "node.finish()\n"
    if ranks > 1:
        code = code.replace(
            "import adpsgd_node",
            "'RANK' in os.environ and torch.distributed.init_process_group('gloo')\nimport adpsgd_node",
        )
    notes = await train(nodes, code, first=("--ranks=2",) * (ranks > 1))
    run = next(nodes.started["a"].folder.glob("**/run.json"))
    order = ShuffledOrder(SIZE, BATCH * ranks, json.loads(run.read_text())["run"], seed=11)
    first = next(order.whole(0))
    assert [note["seen"][:BATCH] for note in notes[:ranks]] == [first[rank::ranks] for rank in range(ranks)]
    seen = Counter(sample for note in notes for sample in note["seen"])
    assert sum(max(0, EPOCHS - seen[sample]) for sample in range(SIZE)) <= 2 * BATCH * ranks
    for node in nodes.started.values():
        assert "another order" not in node.text()
        assert "training data" not in node.text()


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_auto_makes_splits_and_sets_equal(nodes: Nodes, monkeypatch) -> None:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    split = f"data = torch.randperm(1000)[:{SIZE}].tolist()"
    a, b = await train(nodes, SCRIPT.replace("BEFORE", split).replace("WRAP", ""), "--auto")
    assert (a["data"], a["classes"]) == (b["data"], b["classes"])


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_scripts_that_call_join_are_warned_of_other_data(nodes: Nodes) -> None:
    code = SCRIPT.replace("BEFORE", JOINS + "[:: 1 if seed == 11 else -1]").replace("WRAP", "node.loader")
    await train(nodes, code + "node.finish()\n")
    for node in nodes.started.values():
        assert node.text().count("at the same index, it has another sample") == 1
        assert "different samples or labels" in node.text()
