"""While a script skips trained epochs, its saved models stay as they are, however it saves them."""

from __future__ import annotations

import os
import pickle
import shutil
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from safetensors.torch import load_file, save_file, save_model
from torch import nn

from adpsgd_node.system.kept_files import KeptFiles, patch


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> SimpleNamespace:
    monkeypatch.chdir(tmp_path)
    loop = SimpleNamespace(skipping=False)
    files = KeptFiles(lambda: loop.skipping, print)
    for module in (torch.serialization, safetensors.torch):
        patch(module, files, monkeypatch.setattr)
    return loop


def by_open(state, name):
    with open(name, "wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file.fileno())
        assert file.name == name


def by_pathlib(state, name):
    with Path(name).open("wb") as file:
        torch.save(state, file, _use_new_zipfile_serialization=False)


def by_replace(state, name):
    torch.save(state, "new")
    os.replace("new", name)


def by_temporary_file(state, name):
    with tempfile.NamedTemporaryFile(dir=".", delete=False) as file:
        torch.save(state, file)
    shutil.move(file.name, name)


def by_copy(state, name):
    with tempfile.TemporaryDirectory() as folder:
        save_file(state, f"{folder}/last")
        shutil.copyfile(f"{folder}/last", name)


def by_save_model(state, name):
    save_model(nn.ParameterDict(state), name)


def by_keywords(state, name):
    torch.save(obj=state, f=Path(name))


@pytest.mark.parametrize(
    "save", [by_keywords, by_open, by_pathlib, by_replace, by_temporary_file, by_copy, save_file, by_save_model]
)
def test_only_files_that_do_not_exist_are_written_while_the_script_skips(loop, save) -> None:
    def epoch(value: float, *names: str, skipping: bool) -> dict[str, float]:
        loop.skipping = skipping
        for name in names:
            save({"w": torch.tensor([float(value)])}, name)
        load = load_file if save in (by_copy, save_file, by_save_model) else torch.load
        return {name: load(name)["w"].item() for name in os.listdir()}

    assert epoch(1, "best", skipping=False) == {"best": 1}
    assert epoch(2, "best", "other", skipping=True) == {"best": 1, "other": 2}
    assert epoch(3, "best", "other", skipping=False) == {"best": 3, "other": 3}
    assert epoch(4, "best", "other", skipping=True) == {"best": 3, "other": 3}


def test_a_rotation_of_older_files_loses_none(loop) -> None:
    torch.save(1, "previous.pt")
    torch.save(2, "last.pt")
    loop.skipping = True
    os.rename("last.pt", "previous.pt")
    torch.save(3, "last.pt")
    assert (torch.load("previous.pt"), torch.load("last.pt")) == (1, 2)


def test_other_files_and_half_written_models_are_overwritten(loop) -> None:
    Path("plot.png").write_bytes(b"old")
    torch.save(1, "cut.pt")
    os.truncate("cut.pt", 100)
    loop.skipping = True
    Path("plot.png").write_bytes(b"new")
    torch.save(2, "cut.pt")
    assert (Path("plot.png").read_bytes(), torch.load("cut.pt")) == (b"new", 2)


def test_the_trainer_overwrites_its_own_files(loop) -> None:
    torch.save(1, "state.pt")
    loop.skipping = True
    exec("torch.save(2, 'state.pt')", {"__name__": "adpsgd_node.trainer.checkpoint.state_saver", "torch": torch})
    assert torch.load("state.pt") == 2


def test_patched_functions_can_be_pickled_and_kept_in_a_class(loop) -> None:
    assert pickle.loads(pickle.dumps([open, os.rename, torch.save])) == [open, os.rename, torch.save]
    type("Accessor", (), {"opener": open})().opener(file="made", mode="w").close()
    assert os.listdir() == ["made"]
