"""Provide the beginning of small scripts with plain loops, and start them on a node under `--auto`."""

from __future__ import annotations

import json

import pytest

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
