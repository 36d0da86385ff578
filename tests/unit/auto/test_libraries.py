"""A library that has dropped a private name is still imported, and loses only the feature that needs this name."""

import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch

from adpsgd_node.auto.libraries import LIBRARIES, patch_library
from adpsgd_node.auto.lost_features import LOST
from adpsgd_node.errors import ConfigError
from adpsgd_node.system.library_names import TESTED, lacking_behind
from adpsgd_node.trainer.loader import indexed_by
from adpsgd_node.trainer.rate.schedule import planned_steps
from programs.catalog import PROGRAMS


@pytest.fixture(autouse=True)
def nothing_lost(monkeypatch):
    monkeypatch.setattr(LOST, "messages", {})


@pytest.mark.parametrize("name", [name for name in LIBRARIES if name.partition(".")[0] not in ("torch", "safetensors")])
def test_the_patch_of_an_empty_library_raises_nothing(monkeypatch, name):
    monkeypatch.setitem(sys.modules, f"{name}.strategies.launchers.subprocess_script", None)
    patch_library(ModuleType(name), "run")
    assert list(LOST.messages) == [LIBRARIES[name][1]]


def test_only_a_script_that_starts_ranks_with_hydra_misses_that_command(monkeypatch):
    launcher = ModuleType("lightning_fabric.strategies.launchers.subprocess_script")
    launcher._basic_subprocess_cmd = lambda: ["python", "train.py"]
    monkeypatch.setitem(sys.modules, launcher.__name__, launcher)
    patch_library(ModuleType("lightning_fabric"), "run")
    assert launcher._basic_subprocess_cmd()[2:] == ["run", "train.py"]
    monkeypatch.setitem(sys.modules, "hydra", ModuleType("hydra"))
    LOST.check()
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    with pytest.raises(ConfigError, match=r"lacks `_hydra_subprocess_cmd`.*lightning_fabric==\d"):
        LOST.check()


def test_a_name_that_is_only_written_is_checked_first():
    loader = torch.utils.data.DataLoader(range(4), num_workers=1, persistent_workers=True)
    del loader._iterator
    with pytest.raises(ConfigError, match=r"lacks `_iterator`.*torch==\d"), indexed_by(loader, iter(())):
        pass


def test_only_an_error_of_the_nodes_own_code_names_the_tested_version():
    scheduler = object.__new__(torch.optim.lr_scheduler.SequentialLR)
    with pytest.raises(AttributeError) as of_node:
        planned_steps(scheduler)
    with pytest.raises(AttributeError) as of_script:
        print(scheduler._schedulers)
    assert "lacks `_schedulers`. Install the tested version, torch==" in lacking_behind(of_node.value)
    assert not lacking_behind(of_script.value)


def test_the_versions_that_messages_name_are_the_tested_ones():
    pinned = (Path(__file__).parents[3] / "constraints.txt").read_text().replace("-", "_").split()
    pinned += [package for program in PROGRAMS for package in program.packages if package.startswith("torchdata")]
    assert {f"{name.removesuffix('_fabric')}=={version}" for name, version in TESTED.items()} <= set(pinned)
