"""The trainer's part of a checkpoint: written at a step boundary, read without trust, refused when it does not fit."""

from __future__ import annotations

import copy
import os
import pickle
import random
import select
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import adpsgd_node
from adpsgd_node.checkpoint.extra_files import STATE_ERROR_FILE, STATE_FILE
from adpsgd_node.checkpoint.models.frozen_file import LOCAL_FILE
from adpsgd_node.model_buffer import SharedModelBuffer
from adpsgd_node.trainer.checkpoint.state import capture, restore
from adpsgd_node.trainer.checkpoint.state_file import write_state
from adpsgd_node.trainer.checkpoint.state_saver import StateSaver
from adpsgd_node.trainer.checkpoint.user_state import UserState
from adpsgd_node.trainer.device.reader import HostReader, SteppedReader, is_paged
from adpsgd_node.trainer.random_numbers import randomness
from support.fake_cuda import CPU, FakeCuda
from support.joined_script import Training, fake_daemons, new_header, until

start = pytest.fixture(fake_daemons)


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Dropout(0.3), nn.Linear(3, 1))


def train(network: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> None:
    """Train on samples out of every generator there is."""
    for _ in range(steps):
        samples = torch.randn(6, 4) + float(np.random.standard_normal()) + random.gauss(0, 1)
        optimizer.zero_grad()
        network(samples).square().mean().backward()
        optimizer.step()


def assert_equal(one: Any, other: Any) -> None:
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def reseed(seed: int) -> None:
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)


@pytest.mark.parametrize(
    ("kind", "staged"), [(torch.optim.AdamW, True), (torch.optim.SGD, False), (torch.optim.NAdam, False)]
)
def test_a_script_that_goes_on_from_its_state_is_bitwise_as_if_it_had_not_stopped(
    start, staged: bool, kind: Callable[..., torch.optim.Optimizer], tmp_path: Path
) -> None:
    options = {"momentum": 0.9} if kind is torch.optim.SGD else {}
    reseed(1)
    first = start(state_folder=str(tmp_path))
    network = model()
    optimizer = kind(network.parameters(), lr=0.01, **options)
    node = adpsgd_node.join(network, optimizer, staged=staged)
    train(network, optimizer, 1)
    nodes_own = randomness.random_states()
    train(network, optimizer, 3)
    first.model_buffer.header.save_state = 1
    train(network, optimizer, 1)
    until(lambda: first.model_buffer.header.state_saved == 1)
    saved = tmp_path / STATE_FILE.format(1)
    assert sorted(path.name for path in tmp_path.iterdir()) == [LOCAL_FILE.format(1), saved.name]
    node.detach()
    first.join()
    torch.save({**torch.load(saved), "steps_follow": False}, saved)  # as when a node leaves

    reseed(99)
    start(model_buffer=first.model_buffer, restore=str(saved), steps_total=9)
    again = model()
    optimizer = kind(again.parameters(), lr=0.01, **options)
    with adpsgd_node.join(again, optimizer, staged=staged):
        reseed(77)
        train(again, optimizer, 4)

    reseed(1)
    plain = model()
    plain_optimizer = kind(plain.parameters(), lr=0.01, **options)
    train(plain, plain_optimizer, 1)
    randomness.set_random_states(nodes_own)
    train(plain, plain_optimizer, 4)
    with randomness.seeded(77):  # the first step after each start has the script's own random numbers
        train(plain, plain_optimizer, 1)
    train(plain, plain_optimizer, 3)
    assert_equal(again.state_dict(), plain.state_dict())


def test_training_goes_on_while_the_state_is_written_and_one_is_written_at_a_time(tmp_path: Path) -> None:
    header, event = new_header(), os.eventfd(0, os.EFD_NONBLOCK)
    header.state_saved = header.save_state = 4
    saver = StateSaver(str(tmp_path), header, [torch.optim.Adam(model().parameters())], event)
    saver.after_step()
    assert list(tmp_path.iterdir()) == [], "a request that was carried out is not carried out again"
    (woken := select.poll()).register(event, select.POLLIN)
    for number in (5, 6, 7):
        header.save_state = number
        saver.after_step()
        until(lambda: (saver.after_step(), header.state_saved == header.save_state)[1])  # steps go by
        until(lambda: woken.poll(0))  # the thread that writes does this last
        assert os.eventfd_read(event) == 1, "the daemon is woken"
        assert (tmp_path / STATE_FILE.format(number)).exists()
    saver.close()
    os.close(event)


def test_the_state_is_that_of_the_step_at_which_it_was_asked_for() -> None:
    run = Training(kind=torch.optim.Adam)
    run.train(3)
    captured, before = capture([run.optimizer]), copy.deepcopy(run.optimizer.state_dict()["state"])
    run.train(3)
    assert_equal(captured["optimizers"][0]["state"]["state"], before)


def test_the_state_is_written_while_the_script_waits_for_the_others_at_the_end(start, tmp_path: Path) -> None:
    def ask(model_buffer: SharedModelBuffer) -> None:
        model_buffer.header.save_state = 1
        until(lambda: model_buffer.header.state_saved == 1)

    start(state_folder=str(tmp_path), before_agreed=ask)
    run = Training(kind=torch.optim.Adam)
    with run.join():
        run.train(2)
    assert torch.load(tmp_path / STATE_FILE.format(1), weights_only=True)["version"] == 1


def test_why_a_state_could_not_be_written_is_left_behind(tmp_path: Path) -> None:
    def ask(folder: Path, **settings: Any) -> None:
        header, optimizer = new_header(), torch.optim.SGD([{"params": model().parameters(), **settings}])
        saver = StateSaver(str(folder), header, [optimizer], -1)
        header.save_state = 1
        saver.after_step()
        until(lambda: header.state_saved == 1)
        assert not (folder / STATE_FILE.format(1)).exists()

    why = tmp_path / STATE_ERROR_FILE.format(1)
    ask(tmp_path / "gone")  # it is answered all the same
    ask(tmp_path, schedule=lambda step: step)
    assert "SGD['param_groups']['schedule'] is a function" in why.read_text()
    (tmp_path / f".{STATE_FILE.format(1)}.tmp").mkdir()  # so that the file cannot be made
    why.unlink()
    ask(tmp_path)
    assert "could not be written" in why.read_text()


def test_several_optimizers_are_restored(tmp_path: Path) -> None:
    network, path = model(), tmp_path / "trainer.pt"
    both, fresh = (
        [torch.optim.Adam(network[0].parameters()), torch.optim.SGD(network[3].parameters(), lr=0.1, momentum=0.9)]
        for _ in range(2)
    )
    for optimizer in both:
        train(network, optimizer, 2)
    torch.save(capture(both), path)
    assert restore(str(path), fresh)
    assert_equal(*([one.state_dict()["state"] for one in optimizers] for optimizers in (both, fresh)))


class Evil:
    """Makes a folder when it is unpickled."""

    def __init__(self, folder: Path) -> None:
        self.folder = str(folder)

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[str]]:
        return os.mkdir, (self.folder,)


DAMAGES: dict[str, tuple[Callable[[Path, dict[str, Any]], object], str]] = {
    "missing": (lambda path, _: path.unlink(), ""),
    "empty": (lambda path, _: path.write_bytes(b""), ""),
    "torn": (lambda path, _: path.write_bytes(path.read_bytes()[:500]), ""),
    "text": (lambda path, _: path.write_text("no state"), ""),
    "another kind": (lambda path, _: torch.save([1], path), "not a saved training state"),
    "later version": (lambda path, state: torch.save({**state, "version": 2}, path), "version 2, .* version 1"),
    "code": (lambda path, state: torch.save({**state, "extra": Evil(path.with_name("evil"))}, path), ""),
    "pickled code": (lambda path, _: path.write_bytes(pickle.dumps(Evil(path.with_name("evil")))), ""),
}


@pytest.mark.parametrize(("damage", "why"), DAMAGES.values(), ids=DAMAGES)
def test_a_damaged_state_is_refused_and_no_code_in_it_is_run(damage, why: str, tmp_path: Path) -> None:
    run, path = Training(kind=torch.optim.Adam), tmp_path / "trainer.pt"
    run.train()
    torch.save(state := capture([run.optimizer]), path)
    damage(path, state)
    optimizer, before = Training(kind=torch.optim.Adam).optimizer, torch.get_rng_state()
    with pytest.warns(RuntimeWarning, match=f"starts over.*trainer.pt: .*{why}"):
        assert not restore(str(path), [optimizer])
    assert torch.equal(torch.get_rng_state(), before)
    assert not optimizer.state
    assert not (tmp_path / "evil").exists()


@pytest.mark.parametrize(
    ("given", "why"),
    [
        (lambda network: [torch.optim.SGD(network.parameters(), lr=0.1)], "optimizer Adam, .* now uses SGD"),
        (lambda network: [torch.optim.Adam(network[0].parameters())], "other parameters"),
        (lambda network: [torch.optim.Adam([{"params": [one]} for one in network.parameters()])], "parameter groups"),
        (lambda network: [torch.optim.Adam(network.parameters()) for _ in range(2)], "was 1 .* is 2 now"),
    ],
    ids=["kind", "parameters", "groups", "number"],
)
def test_other_optimizers_begin_without_a_state_and_all_else_goes_on(
    given: Callable[[nn.Module], list[torch.optim.Optimizer]], why: str, tmp_path: Path
) -> None:
    network, path = model(), tmp_path / "trainer.pt"
    adam = torch.optim.Adam(network.parameters())
    train(network, adam, 1)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    scheduler = torch.optim.lr_scheduler.StepLR(adam, 10)
    torch.save(capture([adam], UserState({"scaler": scaler, "scheduler": scheduler}), lent=True), path)
    stored = torch.get_rng_state()

    reseed(99)
    optimizers, scaler = given(network), torch.amp.GradScaler("cpu", init_scale=64.0)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizers[0], 30)
    with pytest.warns(RuntimeWarning, match=f"starts over, without the state saved in .*trainer.pt: .*{why}"):
        assert not restore(str(path), optimizers, UserState({"scaler": scaler, "scheduler": scheduler}))
    assert not any(optimizer.state for optimizer in optimizers)
    assert torch.equal(torch.get_rng_state(), stored)
    assert (scaler.get_scale(), scheduler.step_size) == (4.0, 30)


class Gradual:
    """A script that unfreezes one layer after the other."""

    def __init__(self) -> None:
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 1))
        self.layers.requires_grad_(False)
        self.layers[2].requires_grad_(True)
        self.optimizer = torch.optim.AdamW(self.layers[2].parameters(), lr=0.01)

    def unfreeze(self, layer: int) -> None:
        self.layers[layer].requires_grad_(True)
        self.optimizer.add_param_group({"params": self.layers[layer].parameters(), "lr": 0.5})

    def states(self) -> dict[str, list[float]]:
        """Return the optimizer's state of each parameter, by name."""
        state = self.optimizer.state
        return {
            name: state[parameter]["exp_avg"].reshape(-1).tolist()
            for name, parameter in self.layers.named_parameters()
            if parameter in state
        }


def test_layers_that_are_unfrozen_again_after_a_restart_go_on_with_their_optimizer_state(tmp_path: Path) -> None:
    script, path = Gradual(), tmp_path / "trainer.pt"
    for layer in (1, 0):
        train(script.layers, script.optimizer, 2)
        script.unfreeze(layer)
        script.optimizer.param_groups[-1]["lr"] = 0.1 + layer  # as a scheduler does it
    train(script.layers, script.optimizer, 2)
    torch.save(capture([script.optimizer]), path)
    before = script.states()

    for _ in range(2):  # it is restarted once more before it has unfrozen any layer
        again = Gradual()
        assert restore(str(path), [again.optimizer])
        assert again.states() == {name: before[name] for name in ("2.weight", "2.bias")}
        torch.save(capture([again.optimizer]), path)
    for layer in (1, 0):
        again.unfreeze(layer)
        assert again.optimizer.param_groups[-1]["lr"] == 0.1 + layer
    assert again.states() == before
    now, then = capture([again.optimizer, script.optimizer])["optimizers"]
    assert now["shapes"] == then["shapes"]
    train(again.layers, again.optimizer, 1)


def test_a_group_that_the_checkpoint_does_not_know_begins_without_a_state_and_says_so(tmp_path: Path) -> None:
    script, path = Gradual(), tmp_path / "trainer.pt"
    script.unfreeze(1)
    train(script.layers, script.optimizer, 2)
    torch.save(capture([script.optimizer]), path)
    again = Gradual()
    assert restore(str(path), [again.optimizer])
    with pytest.warns(RuntimeWarning, match="no optimizer state for the 1 parameters that add_param_group"):
        again.optimizer.add_param_group({"params": [nn.Parameter(torch.ones(7))]})
    again.unfreeze(1)  # this one it knows
    assert again.states() == script.states()


class OnDevice:
    """A script whose optimizer state is on a device, and whose daemon has asked for it."""

    def __init__(self, patch: pytest.MonkeyPatch, folder: Path) -> None:
        patch.setattr("adpsgd_node.trainer.checkpoint.state._is_far", lambda _: True)
        self.cuda, self.header, self._folder = FakeCuda(), new_header(), folder
        self.reader = SteppedReader(CPU, self.cuda.engine, 512)
        run = Training(nn.Linear(4, 200), torch.optim.Adam)
        run.train()
        self.state = run.optimizer.state_dict()["state"]
        event = os.eventfd(0, os.EFD_NONBLOCK)
        self.saver = StateSaver(str(folder), self.header, [run.optimizer], event, reader=self.reader)
        self.header.save_state = 1

    def stored(self) -> dict[int, Any]:
        until(lambda: self.header.state_saved == 1)
        return torch.load(self._folder / STATE_FILE.format(1), weights_only=True)["optimizers"][0]["state"]["state"]


def test_what_is_on_a_device_comes_in_pieces_and_each_piece_is_whole(monkeypatch, tmp_path: Path) -> None:
    script = OnDevice(monkeypatch, tmp_path)
    for number in range(3, 400):
        script.state[0]["exp_avg"].fill_(number)
        script.saver.after_step()
        if script.header.state_saved:
            break
        time.sleep(0.001)  # a step's computing, emulated
        script.saver.before_step()
    weight = script.stored()[0]["exp_avg"]
    assert weight.min() >= 3
    assert 1 < len(weight.unique()) <= 8  # 3,200 bytes in pieces of 512
    script.reader.close()
    assert not script.cuda.registered


def test_what_is_on_its_way_from_a_device_when_the_script_ends_still_arrives(monkeypatch, tmp_path: Path) -> None:
    script = OnDevice(monkeypatch, tmp_path)
    script.saver.after_step()
    script.saver.close()
    assert_equal(script.stored(), script.state)


def paged(tensor: torch.Tensor) -> torch.Tensor:
    tensor.is_paged = True  # type: ignore[attr-defined]
    return tensor


class Paged(torch.optim.SGD):
    """Pages the moments of large parameters, as the optimizers of bitsandbytes do."""

    is_paged = True

    def get_state_buffer(self, parameter: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        buffer = torch.zeros_like(parameter, dtype=dtype)
        return paged(buffer) if parameter.numel() > 10 else buffer


def test_paged_state_is_not_copied_at_once_and_is_paged_again_after_a_restart(tmp_path: Path) -> None:
    layer, path = nn.Linear(4, 3), tmp_path / "trainer.pt"
    optimizer, again, late = Paged(layer.parameters()), Paged(layer.parameters()), []
    for parameter in layer.parameters():
        optimizer.state[parameter]["state1"] = optimizer.get_state_buffer(parameter, torch.float32).normal_()
    state = capture([optimizer], late=late)
    assert [one.data_ptr() for one in late] == [optimizer.state[layer.weight]["state1"].data_ptr()]
    assert is_paged(late[0])
    with path.open("wb") as file:
        write_state(file, state, late, HostReader().read)
    assert restore(str(path), [again])
    assert_equal(again.state_dict()["state"], optimizer.state_dict()["state"])
    assert [is_paged(one["state1"]) for one in again.state.values()] == [True, False]


@pytest.mark.parametrize(
    ("initialized", "gpus", "restored"),
    [(True, 1, [0]), (True, 2, [0, 1]), (True, 4, [0, 1]), (False, 8, [0]), (True, 0, [])],
)
def test_each_gpu_that_is_still_there_goes_on_with_its_random_numbers(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, initialized: bool, gpus: int, restored: list[int]
) -> None:
    network = nn.Linear(2, 1)
    optimizers = [torch.optim.SGD(network.parameters(), lr=0.1)]
    state = capture(optimizers)
    state["random"]["cuda"] = [torch.full((16,), number, dtype=torch.uint8) for number in range(2)]
    torch.save(state, tmp_path / "trainer.pt")
    taken: dict[int, int] = {}
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: initialized)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: gpus > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    monkeypatch.setattr(torch.cuda, "get_rng_state_all", list)
    monkeypatch.setattr(torch.cuda, "set_rng_state", lambda state, number: taken.update({number: int(state[0])}))
    assert restore(str(tmp_path / "trainer.pt"), optimizers)
    assert taken == {number: number for number in restored}
