"""The new Adam of a node that joins late warms up, and takes over the second moments of a peer."""

from __future__ import annotations

import threading
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from adpsgd_node.checkpoint.extra_files import OWN_MOMENTS_FILE, PEER_MOMENTS_FILE
from adpsgd_node.core.reference import StepSize
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from adpsgd_node.trainer.device.reader import HostReader
from adpsgd_node.trainer.late_join.late_start import WARM_UP_STEPS, LateStart
from adpsgd_node.trainer.late_join.moments import MomentsSaver
from adpsgd_node.trainer.rate.scaled_rate import ScaledRate

RATE, GAIN, BATCH = 0.01, 1.5, 8


class Trainer:
    """A script with one tensor of weights, which joins the run at `run_step`."""

    def __init__(self, folder: Path | None, run_step: int, kind=torch.optim.Adam, dtype=torch.float32) -> None:
        self.weights = torch.nn.Parameter(torch.zeros(5, dtype=dtype))
        self.optimizer = kind([self.weights], lr=RATE)
        self.header = Header(np.zeros(HEADER_BYTES, np.uint8))
        self.header.own_step_size = StepSize(batch=BATCH)
        rate = ScaledRate([self.optimizer], lambda _: GAIN)
        rate.enable()
        self.late = LateStart([self.optimizer], rate, self.header, lambda: run_step, folder)

    @property
    def state(self) -> dict:
        return self.optimizer.state[self.weights]

    def step(self, gradient: float = 1.0) -> float:
        """Make a step, and return how far it has moved a weight, in units of the rate with the gain."""
        if self.late.is_under_way:
            self.late.before_step()
        before = self.weights[0].item()
        self.weights.grad = torch.full_like(self.weights, gradient)
        self.optimizer.step()
        return (before - self.weights[0].item()) / RATE / GAIN

    def write_moments(self, folder: Path) -> Path:
        """Write the moments as for the daemon, and return the file under the name that a peer's daemon gives it."""
        self.header.save_moments += 1
        MomentsSaver(folder, self.header, [self.optimizer], HostReader()).save()
        for thread in threading.enumerate():
            if thread.name == "adpsgd-node moments":
                thread.join()
        assert self.header.moments_saved == self.header.save_moments
        return (folder / OWN_MOMENTS_FILE).rename(folder / PEER_MOMENTS_FILE)

    def step_with_moments(self) -> None:
        """Make three steps, before the last of which the daemon has answered the request for moments."""
        self.step()
        self.step()
        assert self.header.fetch_moments == 1
        self.header.moments_fetched = 1
        self.step()


def donor(dtype: torch.dtype = torch.float32) -> Trainer:
    """Return a script whose first gradient was large."""
    trainer = Trainer(None, 0, dtype=dtype)
    for gradient in (100.0, *[1.0] * 99):
        trainer.step(gradient)
    return trainer


@pytest.mark.parametrize(("run_step", "length"), [(0, 1), (1, 1), (5, 5), (500, WARM_UP_STEPS)])
def test_a_new_adam_warms_up_for_no_longer_than_the_run_has_trained(run_step: int, length: int) -> None:
    trainer = Trainer(None, run_step)
    moves = [trainer.step() for _ in range(30)]
    assert moves == pytest.approx([min(1.0, step / length) for step in range(1, 31)], rel=1e-3)
    assert (trainer.late.is_under_way, trainer.header.fetch_moments) == (False, 0)
    assert trainer.optimizer.param_groups[0]["lr"] == RATE


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam])
def test_sgd_and_an_adam_with_state_need_nothing(tmp_path: Path, kind: type) -> None:
    trainer = Trainer(tmp_path, 500, kind)
    trainer.weights.grad = torch.ones(5)
    trainer.optimizer.step()
    assert [trainer.step() for _ in range(3)] == pytest.approx([1, 1, 1], rel=1e-3)
    assert (trainer.late.is_under_way, trainer.header.fetch_moments) == (False, 0)


@pytest.mark.parametrize(
    ("kind", "run_step", "asks"),
    [(torch.optim.AdamW, 500, 1), (torch.optim.AdamW, WARM_UP_STEPS - 1, 0), (torch.optim.RMSprop, 500, 0)],
)
def test_only_a_late_adam_asks_for_moments(tmp_path: Path, kind: type, run_step: int, asks: int) -> None:
    trainer = Trainer(tmp_path, run_step, kind)
    for _ in range(30):
        trainer.step()
    assert (trainer.header.fetch_moments, trainer.late.is_under_way) == (asks, asks)


@pytest.mark.parametrize("theirs", [torch.float32, torch.bfloat16, torch.float64])
def test_with_the_moments_of_a_peer_the_steps_have_the_size_of_that_peers(tmp_path: Path, theirs: torch.dtype) -> None:
    peer, trainer = donor(theirs), Trainer(tmp_path, 100)
    path = peer.write_moments(tmp_path)
    trainer.step_with_moments()
    assert float(trainer.state["step"]) == 101
    assert trainer.state["exp_avg_sq"].tolist() == pytest.approx(peer.state["exp_avg_sq"].tolist(), rel=0.01)
    assert [trainer.step() for _ in range(60)][-1] < 0.2, "without the moments, it would be 1"
    assert not path.exists()
    assert not trainer.late.is_under_way


def test_a_weight_without_any_gradient_on_the_peer_makes_no_huge_step(tmp_path: Path) -> None:
    peer, trainer = Trainer(None, 0), Trainer(tmp_path, 100)
    for _ in range(30):
        peer.step(0.0)
    peer.write_moments(tmp_path)
    trainer.step()
    trainer.step()
    trainer.header.moments_fetched = 1
    assert 0 < trainer.step(0.0) < 1
    assert float(trainer.state["step"]) == 31


def test_the_moments_travel_in_two_bytes_each(tmp_path: Path) -> None:
    assert load_file(donor().write_moments(tmp_path))["0.0.exp_avg_sq"].dtype is torch.bfloat16


@pytest.mark.parametrize(
    "changes",
    [
        {"0.0.exp_avg_sq": torch.tensor([1, 1, 1, 1, torch.nan])},
        {"0.0.exp_avg_sq": torch.tensor([1, 1, 1, 1, -1.0])},
        {"0.0.exp_avg_sq": torch.full([5], 1e300, dtype=torch.float64)},
        {"0.0.exp_avg_sq": torch.ones(1)},
        {"0.0.exp_avg_sq": torch.ones(5, dtype=torch.int8)},
        {"0.0.step": torch.tensor(1.0)},
        {"0.0.step": torch.tensor(torch.inf)},
        {"0.0.step": torch.tensor(torch.nan)},
        {"0.0.step": torch.ones(2)},
        {"0.0.step": None},
        "another batch",
        "garbage",
        "no file",
    ],
    ids=str,
)
def test_moments_that_do_not_fit_are_left_out(tmp_path: Path, changes: dict | str) -> None:
    path = donor().write_moments(tmp_path)
    tensors = {name: tensor.clone() for name, tensor in load_file(path).items()}
    if isinstance(changes, dict):
        changed = {name: tensor for name, tensor in (tensors | changes).items() if tensor is not None}
        save_file(changed, path, {"batch": str(BATCH)})
    elif changes == "another batch":
        save_file(tensors, path, {"batch": str(4 * BATCH)})
    elif changes == "garbage":
        path.write_bytes(b"\xff" * 100)
    else:
        path.unlink()
    trainer = Trainer(tmp_path, 100)
    trainer.step_with_moments()
    assert float(trainer.state["step"]) == 3
    assert [trainer.step() for _ in range(30)][-1] == pytest.approx(1, rel=1e-3)
    assert not path.exists()
