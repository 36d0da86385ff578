"""What `from_pretrained` needs is written for the models that it loads, and never at the price of the weights."""

from __future__ import annotations

import sys
import warnings
from pathlib import Path
from types import ModuleType

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.trainer.model.save import write_pretrained_files

transformers = pytest.importorskip("transformers")
CONFIG = transformers.GPT2Config(
    vocab_size=4, n_positions=4, n_embd=4, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0
)


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def test_the_configuration_is_written_and_the_weights_are_left_alone(tmp_path: Path) -> None:
    (tmp_path / MODEL_FILE).write_text("the weights")
    write_pretrained_files(transformers.GPT2LMHeadModel(CONFIG), tmp_path)
    assert names(tmp_path) == ["config.json", "generation_config.json", MODEL_FILE]
    assert (tmp_path / MODEL_FILE).read_text() == "the weights"


def test_adapters_get_files_of_their_own(tmp_path: Path) -> None:
    class Adapted(nn.Module):
        """Has what this project uses of a `peft.PeftModel`, which is no `PreTrainedModel`."""

        def __init__(self) -> None:
            super().__init__()
            self.base_model = transformers.GPT2LMHeadModel(CONFIG)
            self.peft_config = {"default": object()}
            self.adapter = nn.Parameter(torch.tensor([1.0, 2.0]))

        def save_pretrained(self, folder: str) -> None:
            (Path(folder) / "adapter_config.json").write_text("{}")
            save_file({"adapter": self.adapter.detach()}, Path(folder) / "adapter_model.safetensors")

    (tmp_path / MODEL_FILE).write_text("the weights")
    model = Adapted()
    write_pretrained_files(model, tmp_path)
    assert names(tmp_path) == ["adapter_config.json", "adapter_model.safetensors", MODEL_FILE]
    assert torch.equal(load_file(tmp_path / "adapter_model.safetensors")["adapter"], model.adapter)
    assert (tmp_path / MODEL_FILE).read_text() == "the weights"


def test_the_models_of_transformers_are_not_imported_for_a_script_that_has_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    imported: list[str] = []
    package = ModuleType("transformers")
    package.__getattr__ = lambda name: imported.append(name) or nn.Identity
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "transformers", package)
        patch.delitem(sys.modules, "transformers.modeling_utils", raising=False)
        write_pretrained_files(nn.Linear(1, 1), tmp_path)
    assert not imported


def test_a_model_of_ones_own_gets_nothing(tmp_path: Path) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        write_pretrained_files(nn.Sequential(transformers.GPT2LMHeadModel(CONFIG)), tmp_path)
    assert not names(tmp_path)


def test_a_model_that_cannot_describe_itself_is_a_warning(tmp_path: Path) -> None:
    class Broken(transformers.GPT2LMHeadModel):
        def save_pretrained(self, *_: object, **__: object) -> None:
            raise KeyError("no such thing")

    with pytest.warns(RuntimeWarning, match=r"from_pretrained\(\) needs: save_pretrained\(\) failed with KeyError"):
        write_pretrained_files(Broken(CONFIG), tmp_path)
    assert not names(tmp_path)
