"""Nodes train with the fences that ARM needs. This processor only passes for one, so it cannot show their effect."""

from __future__ import annotations

import subprocess
import sys

import pytest

from support.node_process import Nodes

AS_ON_ARM = "import platform\nplatform.machine = lambda: 'aarch64'\n"
HANDOVERS = """
import numpy as np
from adpsgd_node.model_buffer import header, ordering, ring

memory, seen = np.zeros(header.HEADER_BYTES, np.uint8), []
fields, items = header.Header(memory), ring.RingBuffer(memory[-1024:], np.int64, 64, 1, 1)
table, assigned, lane = fields.agreement, fields.assigned, fields.own_lane
ordering.fence = lambda: seen.append(memory.tobytes())
for write in (
    lambda: setattr(fields, "deltas_sent", 1),
    lambda: setattr(table, "request", 1),
    lambda: assigned.release(1),
    items.publish,
):
    before, seen[:] = memory.tobytes(), []
    write()
    assert before in seen and memory.tobytes() in seen and before != memory.tobytes(), "a fence on each side"
for read in (lambda: fields.deltas_sent, lambda: table.request, lambda: assigned.released, lambda: items.written):
    seen.clear()
    assert read() == 1 and len(seen) >= 2
"""


def python(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", AS_ON_ARM + code], capture_output=True, text=True, check=False)


def test_counters_are_written_and_read_between_fences() -> None:
    ended = python(HANDOVERS)
    assert ended.returncode == 0, ended.stderr


def test_an_installation_without_a_compiler_is_refused() -> None:
    ended = python("import sys\nsys.modules['adpsgd_node.kernels._fused'] = None\n" + HANDOVERS)
    assert "ConfigError: on aarch64, adpsgd-node needs its compiled part" in ended.stderr


SCRIPT = """
import os, torch
from adpsgd_node.model_buffer import ordering
assert ordering.REORDERS
torch.manual_seed(0)
inputs = torch.randn(3200, 8)
model = net = torch.nn.Linear(8, 1)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), 0.02)
for epoch in range(8):
    for batch in torch.utils.data.DataLoader(inputs, 32, shuffle=True):
        optimizer.zero_grad()
        (model(batch) - batch.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
assert (net.weight - 1).abs().max() < 0.01
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--ranks=2",)], ids=["shared", "staged"])
async def test_nodes_train_with_fences(nodes: Nodes, options: tuple[str, ...]) -> None:
    (nodes.folder / "arm").mkdir()
    # The number of a system call depends on the true processor.
    (nodes.folder / "arm" / "sitecustomize.py").write_text(
        "import platform\ntrue = platform.machine\n"
        + AS_ON_ARM
        + "import adpsgd_node.model_buffer.ordering\nplatform.machine = true\n"
    )
    (script := nodes.folder / "train.py").write_text(SCRIPT)
    given = {"script": [str(script)], "environment": {"PYTHONPATH": str(nodes.folder / "arm")}, "fresh": True}
    first = nodes.start("a", "--auto", "--wait-for-nodes=2", *options, **given)
    seeds = [(await first.up()).self_member.address]
    second = nodes.start("b", "--auto", "--wait-for-nodes=2", *options, seeds=seeds, **given)
    for node in (first, second):
        assert await node.ended() == 0, node.text()
