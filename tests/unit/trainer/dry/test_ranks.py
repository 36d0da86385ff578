"""Ranks that communicate in a call repeat or compute it together, and stay equal."""

from __future__ import annotations

import subprocess
import sys

import pytest

from support.fork_server import TESTS

SCRIPT = """
import datetime, sys, torch
from torch import distributed, nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F

rank, store, tests = int(sys.argv[1]), *sys.argv[2:]
sys.path.insert(0, tests)
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from support.dry_script import batch_of, network, run

distributed.init_process_group("gloo", f"file://{store}", datetime.timedelta(seconds=30), 2, rank)

def replicated():
    return nn.parallel.DistributedDataParallel(network(nn.BatchNorm1d(8)))

def sharded():
    model = network()
    for part in (model[0], model):
        fully_shard(part, mesh=distributed.device_mesh.init_device_mesh("cpu", (2,)))
    return model

def iteration(script, inputs, labels):
    if rank and script.number == 6 and ITERATIONS.is_dry:
        inputs = inputs + 1
    (loss := F.cross_entropy(script.model(inputs), labels)).backward()
    nn.utils.clip_grad_norm_(script.optimizer.param_groups[0]["params"], 0.1)
    script.optimizer.step()
    script.optimizer.zero_grad()
    return loss.item()

for model in (replicated, sharded):
    options = {"batches": lambda number: batch_of(2 * number + rank)}
    plain, outcome = run(iteration, model, is_plain=True, **options), run(iteration, model, **options)
    assert outcome.real_values == plain.values, (model, outcome.real_values, plain.values)
    assert outcome.dry_forwards == [0, 0, 1, 1, 0, 0, 0], (model, outcome.dry_forwards)
distributed.destroy_process_group()
"""


@pytest.mark.slow
def test_a_call_whose_inputs_change_on_one_rank_is_computed_on_all(tmp_path) -> None:
    commands = [[sys.executable, "-c", SCRIPT, str(rank), str(tmp_path / "store"), str(TESTS)] for rank in range(2)]
    ranks = [subprocess.Popen(command, stderr=subprocess.PIPE, text=True) for command in commands]
    errors = [rank.communicate()[1] for rank in ranks]
    assert [rank.returncode for rank in ranks] == [0, 0], "\n".join(errors)
