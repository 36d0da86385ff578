"""A script's checkpoint is recognized by its values, however the script has stored them."""

from __future__ import annotations

import copy
import os
import pickle
from collections.abc import Iterator
from pathlib import Path

import pytest
import safetensors.torch
import torch

from adpsgd_node.resume import saves
from adpsgd_node.resume.files.file_watch import patch
from adpsgd_node.resume.fingerprint import Fingerprint
from adpsgd_node.resume.save_watch import SaveWatch
from adpsgd_node.resume.saves import SAVES_FILE, Save, add_save, find_save, read_saves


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
    watch = SaveWatch(tmp_path, script.fingerprint, lambda: {"samples": script.steps}, has_resumed=False)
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
