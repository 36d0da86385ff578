"""A quantized base is compared, saved and restored by its parts, with work that does not grow faster than the model."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from adpsgd_node.trainer.model import host_bytes
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.model.save import write_state_dict
from adpsgd_node.trainer.model.state_tensors import StateTensors
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.quantized import EightBit, FourBit, Plain, Tuned


def checkpoint(frozen: FrozenSaver, number: int) -> tuple[str, ...]:
    """Make a checkpoint as a node does, with the files written by another thread; return the frozen files."""
    frozen.wait_until_written(lambda: False)
    rest, _, _ = frozen.capture(), frozen.buffers(), frozen.reshaped()
    writer = threading.Thread(target=frozen.write, args=(number, rest))
    writer.start()
    writer.join()
    return rest.files


def life(model: nn.Module, folder: Path) -> None:
    frozen = FrozenSaver(take_inventory(model), str(folder))
    frozen.comparison.at_start()
    frozen.start()
    frozen.comparison.check()
    checkpoint(frozen, 1)
    frozen.comparison.at_end()


@pytest.mark.parametrize("kind", [Plain, FourBit, EightBit])
def test_calls_of_state_dict_and_waits_for_the_device_do_not_grow_with_the_layers(
    kind: type[nn.Module], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def counted(layers: int) -> list[tuple[str, str]]:
        calls.clear()
        model = Tuned(kind, layers=layers)
        model.register_state_dict_pre_hook(lambda *_: calls.append(("state_dict", threading.current_thread().name)))
        life(model, tmp_path / str(layers))
        return list(calls)

    calls: list[tuple[str, str]] = []
    parts = host_bytes.host_parts
    monkeypatch.setattr(
        host_bytes, "host_parts", lambda one: calls.append(("wait", threading.current_thread().name)) or parts(one)
    )
    few = counted(2)
    assert counted(8) == few
    assert set(few) == {(what, threading.current_thread().name) for what in ("state_dict", "wait")}


def test_entries_that_each_state_dict_copies_have_not_changed(tmp_path: Path) -> None:
    model = Tuned(FourBit)
    kept: list[object] = []  # so that no address is used twice
    model.register_state_dict_post_hook(lambda _module, state, *_: kept.append(dict(state)))
    frozen = FrozenSaver(take_inventory(model), str(tmp_path))
    frozen.start()
    first = checkpoint(frozen, 1)
    assert checkpoint(frozen, 2) == first
    assert len(first) == 1
    assert frozen.comparison.at_end() == FrozenSaver(take_inventory(model), "").comparison.at_end()


def test_a_restart_loads_the_parts_of_a_tensor_subclass(tmp_path: Path) -> None:
    first, second = Tuned(EightBit), Tuned(EightBit, seed=1)
    frozen = FrozenSaver(take_inventory(first), str(tmp_path))
    frozen.start()
    files = [str(tmp_path / name) for name in checkpoint(frozen, 1)]
    with pytest.warns(RuntimeWarning, match=r"other values in this script.*base\.0\._weight_qdata"):
        FrozenSaver(take_inventory(second), "").load_files(files)
    assert torch.equal(second.base[1].weight.qdata, first.base[1].weight.qdata)
    assert torch.equal(second.base[1].weight.scale, first.base[1].weight.scale)


def test_the_model_file_has_the_parts_under_the_names_of_torchao(tmp_path: Path) -> None:
    model = Tuned(EightBit, layers=1)
    stored = load_file(write_state_dict(tmp_path / "model.safetensors", model, {}))
    assert set(stored) == {"base.0._weight_qdata", "base.0._weight_scale", "head.weight", "head.bias"}
    assert torch.equal(stored["base.0._weight_qdata"], model.base[0].weight.qdata)


@pytest.mark.filterwarnings("ignore")
def test_torchao_loads_the_model_file(tmp_path: Path) -> None:
    quantization = pytest.importorskip("torchao.quantization")
    from safetensors import safe_open
    from torchao.prototype.safetensors.safetensors_support import unflatten_tensor_state_dict

    model, other = (nn.Sequential(nn.Linear(16, 32), nn.Linear(32, 1)) for _ in range(2))
    for each in (model, other):
        quantization.quantize_(each[:1].requires_grad_(False), quantization.Int8WeightOnlyConfig())
    path = write_state_dict(tmp_path / "model.safetensors", model, {"format": "pt"})
    with safe_open(path, "pt") as file:
        state, _ = unflatten_tensor_state_dict(load_file(path), file.metadata())
    other.load_state_dict(state)
    inputs = torch.randn(3, 16)
    assert torch.equal(other(inputs), model(inputs))
    assert FrozenSaver(take_inventory(model), "").capture().metadata == StateTensors(model).metadata() != {}


def test_tensors_of_any_dtype_and_layout_reach_the_host_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_bytes, "BATCH_BYTES", 40)
    tensors = {
        "strided": torch.arange(20.0)[::3],
        "one": torch.arange(20, dtype=torch.int32)[3::30],
        "transposed": torch.arange(6.0).reshape(2, 3).t(),
        "empty": torch.empty(0, 3),
        "scalar": torch.tensor(7),
        "mask": torch.tensor([True, False]),
    }
    assert host_bytes.host_bytes(tensors) == {name: tensor.numpy().tobytes() for name, tensor in tensors.items()}
