"""A script's checkpoint is recognized by its values, however the script has stored them."""

from __future__ import annotations

import copy
import os
import pickle
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import safetensors.torch
import torch
from torch._subclasses import FakeTensorMode

from adpsgd_node.daemon.checkpoint.script_checkpoint import ScriptCheckpoint
from adpsgd_node.resume import save_watch, saves
from adpsgd_node.resume.files.file_watch import patch
from adpsgd_node.resume.fingerprint import OF_FIRST_ROWS, Fingerprint
from adpsgd_node.resume.save_watch import SaveWatch
from adpsgd_node.resume.saves import SAVES_FILE, Save, add_save, find_save, read_saves
from adpsgd_node.wire.trainer import Ready


class Script:
    def __init__(self, seed: int = 0, learning_rate: float = 0.1) -> None:
        torch.manual_seed(seed)
        self.model, self.steps = torch.nn.Linear(40, 30).bfloat16().float(), 0
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=learning_rate)
        self.fingerprint = Fingerprint(list(self.model.parameters()), [self.optimizer])

    def step(self) -> None:
        self.model(torch.randn(40)).square().sum().backward()
        self.optimizer.step()
        self.steps += 1

    def resumes_at(self, folder: Path) -> int | None:
        own = self.fingerprint.read()
        save = find_save(read_saves(folder), own.weights[0], own.optimizer[0])
        return save and save.samples


@pytest.fixture
def script(tmp_path: Path) -> Iterator[Script]:
    script = Script()
    place, steps = lambda: {"samples": script.steps}, lambda: script.steps
    watch = SaveWatch(tmp_path, script.fingerprint, place, steps, has_resumed=False)
    with patch(os, torch.serialization, safetensors.torch):
        yield script
    watch.close()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("library", ["torch", "safetensors", "pickle"])
def test_each_save_is_found_by_its_weights(script: Script, tmp_path: Path, library: str, dtype: torch.dtype) -> None:
    states, file = [], tmp_path / "last"
    for _ in range(3):
        script.step()
        states.append(state := copy.deepcopy(script.model).to(dtype).state_dict())
        if library == "pickle":
            file.write_bytes(pickle.dumps(state))
        else:
            (torch.save if library == "torch" else safetensors.torch.save_file)(state, file)
    for steps, state in enumerate(states, 1):
        (again := Script()).model.load_state_dict(state)
        assert again.resumes_at(tmp_path) == steps


def test_the_optimizer_shows_a_save_unless_the_weights_are_the_initial_ones(script: Script, tmp_path: Path) -> None:
    script.step()
    for seed, expected in ((1, 1), (0, None)):
        (again := Script(seed)).optimizer.load_state_dict(script.optimizer.state_dict())
        assert again.resumes_at(tmp_path) == expected


def test_another_experiment_with_as_many_steps_is_not_found(script: Script, tmp_path: Path) -> None:
    for each in (script, other := Script(seed=1)):
        each.step()
        each.optimizer.state_dict()
    assert (script.resumes_at(tmp_path), other.resumes_at(tmp_path)) == (1, None)


def test_initial_weights_do_not_pass_for_trained_ones_that_round_to_them(script: Script, tmp_path: Path) -> None:
    script.optimizer.param_groups[0]["lr"] = 1e-9
    script.step()
    script.optimizer.state_dict()
    assert script.fingerprint.at_join.weights[0] in read_saves(tmp_path)[-1].weights
    assert Script().resumes_at(tmp_path) is None


def test_other_files_read_the_weights_once_between_two_steps(script, tmp_path, monkeypatch):
    reads, read = [], script.fingerprint.read
    monkeypatch.setattr(script.fingerprint, "read", lambda: reads.append(script.steps) or read())
    for _ in range(2):
        script.step()
        for number in range(5):
            (tmp_path / f"{number}.png").write_bytes(b"")
            torch.save(torch.zeros(7), tmp_path / f"{number}.pt")
    assert reads == [1, 2]
    assert [save.samples for save in read_saves(tmp_path)] == [0, 1, 2]


def test_weights_that_were_swapped_after_another_file_are_found(script, tmp_path):
    script.step()
    (tmp_path / "sample.png").write_bytes(b"")
    script.model.weight.data.mul_(0.5)
    torch.save(script.model.state_dict(), tmp_path / "average.pt")
    (again := Script()).model.load_state_dict(script.model.state_dict())
    assert again.resumes_at(tmp_path) == 1


def test_the_record_is_on_the_disk_before_the_model_is_written(script, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(save_watch, "FREE_S", -1)
    monkeypatch.setattr(saves, "sync_file", lambda _: synced.append((tmp_path / "last.pt").exists()))
    script.step()
    (tmp_path / "sample.png").write_bytes(b"")
    torch.save(script.model.state_dict(), tmp_path / "last.pt")
    assert synced == [False]


@pytest.mark.parametrize(("steps_between", "recorded"), [(5, 6), (1, 2)])
def test_the_wait_for_a_device_limits_only_a_script_that_asks_in_each_step(
    script, tmp_path, monkeypatch, steps_between, recorded
):
    read = script.fingerprint.read

    def waiting():
        save = read()
        script.fingerprint.waited_s, script.fingerprint.busy_s = 1000, 0
        return save

    monkeypatch.setattr(script.fingerprint, "read", waiting)
    for _ in range(6):
        for _ in range(steps_between):
            script.step()
        script.optimizer.state_dict()
    assert len(read_saves(tmp_path)) == 1 + recorded


def test_a_file_is_written_although_the_weights_cannot_be_read(script, tmp_path, monkeypatch):
    script.step()
    monkeypatch.setattr(script.fingerprint, "read", Mock(side_effect=RuntimeError("CUDA error")))
    (tmp_path / "history").write_bytes(b"1")
    assert script.fingerprint.read.called
    assert (tmp_path / "history").read_bytes() == b"1"


def test_a_compiler_writes_its_cache_without_a_read(script, tmp_path):
    script.step()
    with FakeTensorMode():
        (tmp_path / "entry").write_bytes(b"")
    assert read_saves(tmp_path) == []


def test_a_save_is_found_with_another_number_of_ranks(script, tmp_path):
    script.step()
    torch.save(script.model.state_dict(), tmp_path / "last.pt")
    shard = Fingerprint([parameter[:8] for parameter in script.model.parameters()], []).at_join
    checkpoint = ScriptCheckpoint(tmp_path)
    checkpoint.read(Ready(weights=shard.weights[0], first_weights=shard.weights[OF_FIRST_ROWS]))
    assert (checkpoint.loaded.samples, checkpoint.has_saved_weights) == (1, True)


@pytest.mark.parametrize("parameters", [12, 28, 364])
def test_constant_tables_in_an_optimizers_state_do_not_hide_its_moments(parameters):
    def digest(moment):
        optimizer = torch.optim.SGD([torch.zeros(2) for _ in range(parameters)])
        for parameter in optimizer.param_groups[0]["params"]:
            state = dict.fromkeys(("absmax1", "absmax2"), torch.full([2], moment))
            state |= dict.fromkeys(("qmap1", "qmap2"), torch.ones(2))
            optimizer.state[parameter] = state | dict.fromkeys(("state1", "state2"), torch.ones(2, dtype=torch.uint8))
        return Fingerprint([], [optimizer]).at_join.optimizer[0]

    assert digest(2.0) != digest(3.0)


def test_damaged_lines_are_left_out_and_a_full_record_keeps_its_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saves, "MAX_FILE_BYTES", 2000)
    (tmp_path / SAVES_FILE).write_text(
        '[]\n{"format":2}\n{"format":1,"weights":[],"optimizer":[],"samples":"9"}\n{"for'
    )
    for samples in range(100):
        add_save(tmp_path, Save(weights=[], optimizer=[], samples=samples))
    kept = [save.samples for save in read_saves(tmp_path)]
    assert (kept[0], kept[-5:]) == (0, [95, 96, 97, 98, 99])
    assert (tmp_path / SAVES_FILE).stat().st_size <= 2000
