"""The trainer's part of a checkpoint: written at a step boundary, read without trust, refused when it does not fit."""

from __future__ import annotations

import os
import pickle
import random
import select
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import adpsgd_node
from adpsgd_node.checkpoint.extra_files import STATE_ERROR_FILE, STATE_FILE
from adpsgd_node.checkpoint.frozen_file import LOCAL_FILE
from adpsgd_node.model_buffer import SharedModelBuffer
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from adpsgd_node.trainer import randomness
from adpsgd_node.trainer.checkpoint.state import capture, restore
from adpsgd_node.trainer.checkpoint.state_saver import StateSaver
from adpsgd_node.trainer.checkpoint.user_state import UserState
from adpsgd_node.trainer.device.reader import SteppedReader
from support.fake_cuda import CPU, FakeCuda
from support.fake_daemon import FakeDaemon

PATIENCE_S = 20.0


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[FakeDaemon], FakeDaemon]]:
    daemons: list[FakeDaemon] = []

    def start_one(daemon: FakeDaemon) -> FakeDaemon:
        monkeypatch.setenv("ADPSGD_TRAINER_FD", str(daemon.start()))
        daemons.append(daemon)
        return daemon

    yield start_one
    for daemon in daemons:
        daemon.join()


@pytest.fixture(autouse=True)
def seeded() -> None:
    torch.manual_seed(5)


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Dropout(0.3), nn.Linear(3, 1))


def train(network: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> None:
    """Train on samples out of every generator there is."""
    for _ in range(steps):
        samples = torch.randn(6, 4) + float(np.random.standard_normal()) + random.gauss(0, 1)
        optimizer.zero_grad()
        network(samples).square().mean().backward()
        optimizer.step()


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError("it never came")
        os.sched_yield()


def header_of() -> Header:
    return Header(np.zeros(HEADER_BYTES, np.uint8))


def reseed(seed: int) -> None:
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)


@pytest.mark.parametrize("staged", [False, True], ids=["shared", "staged"])
@pytest.mark.parametrize(
    "kind", [torch.optim.AdamW, torch.optim.SGD, torch.optim.NAdam], ids=lambda kind: kind.__name__
)
def test_a_script_that_goes_on_from_its_state_is_bitwise_as_if_it_had_not_stopped(
    start, staged: bool, kind: Callable[..., torch.optim.Optimizer], tmp_path: Path
) -> None:
    options = {"momentum": 0.9} if kind is torch.optim.SGD else {}
    reseed(1)
    first = start(FakeDaemon(state_folder=str(tmp_path)))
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
    start(FakeDaemon(model_buffer=first.model_buffer, restore=str(saved), steps_total=9))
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
    ours, theirs = again.state_dict(), plain.state_dict()
    assert [name for name in theirs if not torch.equal(ours[name], theirs[name])] == []


def test_the_state_is_that_of_the_step_at_which_it_was_asked_for(tmp_path: Path) -> None:
    network = model()
    optimizer = torch.optim.Adam(network.parameters())
    train(network, optimizer, 3)
    captured = capture([optimizer])
    before = {key: value.clone() for key, value in optimizer.state_dict()["state"][0].items()}
    train(network, optimizer, 3)
    for key, value in captured["optimizers"][0]["state"]["state"][0].items():
        assert torch.equal(value, before[key]), key


def test_training_goes_on_while_the_state_is_written_and_one_is_written_at_a_time(tmp_path: Path) -> None:
    network = model()
    optimizer = torch.optim.Adam(network.parameters())
    header, event = header_of(), os.eventfd(0, os.EFD_NONBLOCK)
    saver = StateSaver(str(tmp_path), header, [optimizer], event)
    saver.after_step()
    assert list(tmp_path.iterdir()) == [], "nobody asked"
    (woken := select.poll()).register(event, select.POLLIN)
    for number in (1, 2, 3):
        header.save_state = number
        saver.after_step()
        until(lambda: (saver.after_step(), header.state_saved == header.save_state)[1])  # steps go by
        until(lambda: woken.poll(0))  # the thread that writes does this last
        assert os.eventfd_read(event) == 1, "the daemon is woken"
        assert (tmp_path / STATE_FILE.format(number)).exists()
    saver.close()
    os.close(event)


def test_a_request_that_was_carried_out_is_not_carried_out_again(tmp_path: Path) -> None:
    network = model()
    header = header_of()
    header.state_saved = 4
    header.save_state = 4
    StateSaver(str(tmp_path), header, [torch.optim.Adam(network.parameters())], -1).after_step()
    assert list(tmp_path.iterdir()) == []


def test_the_state_is_written_while_the_script_waits_for_the_others_at_the_end(start, tmp_path: Path) -> None:
    def ask(model_buffer: SharedModelBuffer) -> None:
        model_buffer.header.save_state = 1
        until(lambda: model_buffer.header.state_saved == 1)

    start(FakeDaemon(state_folder=str(tmp_path), before_agreed=ask))
    network = model()
    optimizer = torch.optim.Adam(network.parameters())
    with adpsgd_node.join(network, optimizer):
        train(network, optimizer, 2)
    assert torch.load(tmp_path / STATE_FILE.format(1), weights_only=True)["version"] == 1


def test_a_folder_that_cannot_be_written_is_answered_all_the_same(tmp_path: Path) -> None:
    network = model()
    header = header_of()
    saver = StateSaver(str(tmp_path / "gone"), header, [torch.optim.Adam(network.parameters())], -1)
    header.save_state = 1
    saver.after_step()
    until(lambda: header.state_saved == 1)


def test_why_a_state_could_not_be_written_is_left_behind(tmp_path: Path) -> None:
    network = model()
    header = header_of()
    (tmp_path / f".{STATE_FILE.format(1)}.tmp").mkdir()  # so that the file cannot be made
    saver = StateSaver(str(tmp_path), header, [torch.optim.Adam(network.parameters())], -1)
    header.save_state = 1
    saver.after_step()
    until(lambda: header.state_saved == 1)
    assert "could not be written" in (tmp_path / STATE_ERROR_FILE.format(1)).read_text()
    assert not (tmp_path / STATE_FILE.format(1)).exists()


def test_a_state_that_would_need_code_is_not_written_and_named(tmp_path: Path) -> None:
    network = model()
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1)
    optimizer.param_groups[0]["schedule"] = lambda step: step
    header = header_of()
    saver = StateSaver(str(tmp_path), header, [optimizer], -1)
    header.save_state = 1
    saver.after_step()
    until(lambda: header.state_saved == 1)
    why = (tmp_path / STATE_ERROR_FILE.format(1)).read_text()
    assert "SGD['param_groups']['schedule'] is a function" in why


def test_several_optimizers_are_restored(tmp_path: Path) -> None:
    network, path = model(), tmp_path / "trainer.pt"
    both = [torch.optim.Adam(network[0].parameters()), torch.optim.SGD(network[3].parameters(), lr=0.1, momentum=0.9)]
    for optimizer in both:
        train(network, optimizer, 2)
    torch.save(capture(both), path)
    fresh = [torch.optim.Adam(network[0].parameters()), torch.optim.SGD(network[3].parameters(), lr=0.1, momentum=0.9)]
    assert restore(str(path), fresh)
    for one, other in zip(both, fresh, strict=True):
        assert one.state_dict()["state"].keys() == other.state_dict()["state"].keys()
        for number, entries in one.state_dict()["state"].items():
            for key, value in entries.items():
                assert torch.equal(value, other.state_dict()["state"][number][key])


def _of_adam(network: nn.Module) -> dict[str, Any]:
    optimizer = torch.optim.Adam(network.parameters())
    train(network, optimizer, 1)
    return capture([optimizer])


def assert_refused(path: Path, network: nn.Module, optimizers: list[torch.optim.Optimizer], why: str) -> None:
    before = torch.get_rng_state()
    with pytest.warns(RuntimeWarning, match=f"starts anew, without the state saved in .*trainer.pt: .*{why}"):
        assert not restore(str(path), optimizers)
    assert torch.equal(torch.get_rng_state(), before)
    assert not any(optimizer.state for optimizer in optimizers)


@pytest.mark.parametrize(
    ("given", "why"),
    [
        (lambda network: [torch.optim.SGD(network.parameters(), lr=0.1)], "optimizer Adam, .* now uses SGD"),
        (lambda network: [torch.optim.Adam(network[0].parameters())], "other parameters"),
        (
            lambda network: [torch.optim.Adam([{"params": [parameter]} for parameter in network.parameters()])],
            "parameter groups than before",
        ),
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
    with pytest.warns(RuntimeWarning, match=f"starts anew, without the state saved in .*trainer.pt: .*{why}"):
        assert not restore(str(path), optimizers, UserState({"scaler": scaler, "scheduler": scheduler}))
    assert not any(optimizer.state for optimizer in optimizers)
    assert torch.equal(torch.get_rng_state(), stored)
    assert (scaler.get_scale(), scheduler.step_size) == (4.0, 30)


class Gradual:
    """A script that unfreezes one layer after the other."""

    def __init__(self, kind: Callable[..., torch.optim.Optimizer] = torch.optim.AdamW) -> None:
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 1))
        self.layers.requires_grad_(False)
        self.layers[2].requires_grad_(True)
        self.optimizer = kind(self.layers[2].parameters(), lr=0.01)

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
    assert (
        capture([again.optimizer])["optimizers"][0]["shapes"] == capture([script.optimizer])["optimizers"][0]["shapes"]
    )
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


def test_a_file_of_another_kind_is_refused(tmp_path: Path) -> None:
    network, path = model(), tmp_path / "trainer.pt"
    torch.save([1], path)
    assert_refused(path, network, [torch.optim.Adam(network.parameters())], "not a saved training state")


def test_a_state_of_a_later_version_is_refused(tmp_path: Path) -> None:
    network, path = model(), tmp_path / "trainer.pt"
    torch.save({**_of_adam(network), "version": 2}, path)
    assert_refused(
        path, network, [torch.optim.Adam(network.parameters())], "a newer .* format version 2, .* only version 1"
    )


@pytest.mark.parametrize("damage", ["missing", "empty", "torn", "text"])
def test_a_damaged_state_is_refused(damage: str, tmp_path: Path) -> None:
    network, path = model(), tmp_path / "trainer.pt"
    torch.save(_of_adam(network), path)
    match damage:
        case "missing":
            path.unlink()
        case "empty":
            path.write_bytes(b"")
        case "torn":
            path.write_bytes(path.read_bytes()[:500])
        case "text":
            path.write_text("no state")
    assert_refused(path, network, [torch.optim.Adam(network.parameters())], "")


class Evil:
    def __reduce__(self) -> tuple[Callable[..., Any], tuple[str]]:
        return os.mkdir, (os.environ["EVIL_FOLDER"],)


@pytest.mark.parametrize("writer", ["torch", "pickle"])
def test_code_in_a_state_is_not_run(writer: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EVIL_FOLDER", str(tmp_path / "evil"))
    network, path = model(), tmp_path / "trainer.pt"
    state = {**_of_adam(network), "extra": Evil()}
    if writer == "torch":
        torch.save(state, path)
    else:
        path.write_bytes(pickle.dumps(state))
    assert_refused(path, network, [torch.optim.Adam(network.parameters())], "")
    assert not (tmp_path / "evil").exists()


def test_what_is_on_a_device_comes_a_piece_a_step_and_each_piece_is_whole(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cuda = FakeCuda()
    monkeypatch.setattr("adpsgd_node.trainer.checkpoint.state._is_far", lambda _: True)
    reader = SteppedReader(CPU, cuda.engine, 512)
    network = nn.Linear(20, 40)
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1, momentum=0.5)

    def step(value: float) -> None:
        saver.before_step()
        for parameter in network.parameters():
            optimizer.state[parameter]["momentum_buffer"] = torch.full_like(parameter, value)
        saver.after_step()

    header = header_of()
    saver = StateSaver(str(tmp_path), header, [optimizer], os.eventfd(0, os.EFD_NONBLOCK), reader=reader)
    for number in range(1, 4):
        step(number)
    header.save_state = 1
    buffers = [optimizer.state[parameter]["momentum_buffer"] for parameter in network.parameters()]
    saver.after_step()
    for number in range(4, 400):
        saver.before_step()
        for buffer in buffers:
            buffer.fill_(number)
        saver.after_step()
        if header.state_saved:
            break
        time.sleep(0.001)  # a step's computing, emulated
    until(lambda: header.state_saved == 1)
    stored = torch.load(tmp_path / STATE_FILE.format(1), weights_only=True)["optimizers"][0]["state"]["state"]
    weight = stored[0]["momentum_buffer"].reshape(-1)
    assert weight.min() >= 3
    assert 1 < len(weight.unique()) <= 8  # 3,200 bytes in pieces of 512
    reader.close()
    assert not cuda.registered


def test_what_is_on_its_way_from_a_device_when_the_script_ends_still_arrives(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cuda = FakeCuda()
    monkeypatch.setattr("adpsgd_node.trainer.checkpoint.state._is_far", lambda _: True)
    reader = SteppedReader(CPU, cuda.engine, 512)
    network = nn.Linear(20, 40)
    optimizer = torch.optim.Adam(network.parameters())
    train_linear(network, optimizer)
    header = header_of()
    saver = StateSaver(str(tmp_path), header, [optimizer], os.eventfd(0, os.EFD_NONBLOCK), reader=reader)
    header.save_state = 1
    saver.after_step()
    saver.close()
    until(lambda: header.state_saved == 1)
    stored = torch.load(tmp_path / STATE_FILE.format(1), weights_only=True)["optimizers"][0]["state"]["state"]
    for key, value in optimizer.state_dict()["state"][0].items():
        assert torch.equal(stored[0][key], value), key


def train_linear(network: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    network(torch.randn(3, 20)).square().mean().backward()
    optimizer.step()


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
