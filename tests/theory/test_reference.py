"""The product computes the numbers of `examples/reference.py`, given the same steps and exchanges.

The daemons' ends are doubles in this process; `join`, hooks, model buffers, averaging and optimizers are the
product's.
"""

from __future__ import annotations

import copy
import itertools
import random
import runpy
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

import adpsgd_node
from support.fake_daemon import FakeDaemon
from theory.fleet import exchange

pytestmark = pytest.mark.extended

FILE = Path(__file__).parents[2] / "examples/reference.py"
reference = SimpleNamespace(**runpy.run_path(str(FILE)))


@pytest.mark.parametrize("seed", range(3))
def test_nodes_end_with_the_model_of_the_reference(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(seed)
    random.seed(seed)
    expected = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    models = [copy.deepcopy(expected) for _ in range(reference.WORKERS)]
    schedule = list(reference.draw_schedule(100))
    batches = list(itertools.islice(reference.draw_batches(), 100 + reference.WORKERS))
    reference.train(expected, iter(batches), schedule)

    daemons, data = [FakeDaemon(chunk_bytes=256) for _ in models], iter(batches)
    optimizers = [torch.optim.SGD(model.parameters(), lr=reference.RATE) for model in models]
    with ExitStack() as ends:
        for daemon, model, optimizer in zip(daemons, models, optimizers, strict=True):
            monkeypatch.setenv("ADPSGD_TRAINER_FD", str(daemon.start()))
            ends.callback(daemon.join)
            ends.callback(adpsgd_node.join(model, optimizer).detach)
            reference.compute_gradient(model, data)
        for worker, neighbor in schedule:
            exchange(daemons[worker].model_buffer, daemons[neighbor].model_buffer)
            optimizers[worker].step()
            reference.compute_gradient(models[worker], data)
        for one, other in ((0, 1), (2, 3), (0, 2)):  # as after a run's last step; then node 0 has the mean of all
            exchange(daemons[one].model_buffer, daemons[other].model_buffer)
        models[0].zero_grad()
        optimizers[0].step()
        result = parameters_to_vector(models[0].parameters()).clone()

    torch.testing.assert_close(result, parameters_to_vector(expected.parameters()), rtol=0, atol=1e-6)


def test_the_reference_learns(capsys: pytest.CaptureFixture[str]) -> None:
    runpy.run_path(str(FILE), run_name="__main__")
    _, before, _, after = capsys.readouterr().out.split()
    assert float(after) < float(before) / 2
