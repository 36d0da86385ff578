"""Which tensors of a model are exchanged, and which models are refused because their file could not be read."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import safetensors
import safetensors.torch
import torch
import torch.distributed as dist
from safetensors import SafetensorError
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from adpsgd_node.checkpoint import model_file
from adpsgd_node.checkpoint.model_file import StoredEntry, storable
from adpsgd_node.checkpoint.models.model_draft import write_tensors
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.errors import ModelError
from adpsgd_node.trainer.device.reader import host_parts
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.tensors import inventory
from adpsgd_node.trainer.tensors.inventory import dtype_name, dtype_problem, take_inventory


def names(model: nn.Module, **options: Any) -> list[str]:
    return [spec.name for spec in take_inventory(model, **options).specs]


@pytest.mark.parametrize("trained", [True, False])
@pytest.mark.parametrize("whole_block", [True, False])
def test_weights_that_accelerate_has_offloaded_are_refused_with_the_fix(trained: bool, whole_block: bool) -> None:
    hooks = pytest.importorskip("accelerate.hooks")
    model = nn.Sequential(nn.Linear(2, 2), nn.Sequential(nn.Linear(2, 2).requires_grad_(trained)))
    module = model[1] if whole_block else model.get_submodule("1.0")
    hooks.add_hook_to_module(module, hooks.AlignDevicesHook("cpu"))
    assert "0.weight" in names(model), "a hook that only moves the inputs does no harm"
    offloading = hooks.AlignDevicesHook("cpu", offload=True, place_submodules=whole_block)
    hooks.add_hook_to_module(module, offloading, append=whole_block)
    with pytest.raises(ModelError, match=r"Accelerate has offloaded 1\.0\.weight .* 4 or 8 bits"):
        take_inventory(model)


def test_a_frozen_weight_without_values_is_refused() -> None:
    with pytest.raises(ModelError, match=r"1\.weight is on device meta"):
        take_inventory(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, device="meta").requires_grad_(False)))


def test_parameters_and_floating_buffers_are_listed_as_the_schema_wants_them() -> None:
    model = nn.Sequential(nn.Linear(2, 3, dtype=torch.bfloat16), nn.BatchNorm1d(3))
    inventory = take_inventory(model)
    assert inventory.specs == (
        TensorSpec("0.weight", (3, 2), "bfloat16", Segment.PARAMETERS),
        TensorSpec("0.bias", (3,), "bfloat16", Segment.PARAMETERS),
        TensorSpec("1.weight", (3,), "float32", Segment.PARAMETERS),
        TensorSpec("1.bias", (3,), "float32", Segment.PARAMETERS),
        TensorSpec("1.running_mean", (3,), "float32", Segment.BUFFERS),
        TensorSpec("1.running_var", (3,), "float32", Segment.BUFFERS),
    )
    assert [entry.spec.name for entry in inventory.exchanged if entry.is_variance] == ["1.running_var"]
    assert not inventory.is_plain


def test_a_compiled_model_has_the_schema_of_the_plain_one() -> None:
    model = nn.Linear(2, 2)
    compiled = nn.Module()
    compiled._orig_mod = model  # what torch.compile returns looks like this
    assert take_inventory(compiled).specs == take_inventory(model).specs


def test_a_buffer_that_is_not_finite_is_not_exchanged_and_named_if_it_were_averaged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    model = nn.Linear(2, 2)
    model.register_buffer("mask", torch.full((2, 2), float("-inf")))
    assert names(model) == ["weight", "bias"]
    assert caplog.text == ""
    assert names(model, averaged=["mask"]) == ["weight", "bias"]
    assert "buffer mask contains NaN or infinity" in caplog.text


class Bank(nn.Module):
    """A model with a buffer of every kind."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(2)
        self.body = nn.utils.parametrizations.spectral_norm(nn.Linear(2, 2))
        self.register_buffer("bank", nn.functional.normalize(torch.randn(3, 2), dim=1))
        self.register_buffer("passes", torch.zeros((), dtype=torch.long))
        self.register_buffer("running_loss", torch.zeros(1))


def test_running_statistics_are_averaged_and_other_buffers_are_each_nodes_own() -> None:
    model = Bank()
    buffers = dict(model.named_buffers())
    entries = {entry.spec.name: entry.own for entry in take_inventory(model).exchanged if entry.spec.name in buffers}
    assert entries == {
        "norm.running_mean": False,
        "norm.running_var": False,
        "body.parametrizations.weight.0._u": True,
        "body.parametrizations.weight.0._v": True,
        "bank": True,
        "running_loss": False,
    }


def test_the_user_says_otherwise_of_buffers_and_frozen_parameters() -> None:
    model = Bank()
    model.body.bias.requires_grad_(False)
    inventory = take_inventory(model, local=["bank"], averaged=["*._u", "body.bias"])
    own = {entry.spec.name: entry.own for entry in inventory.exchanged}
    assert "bank" not in own
    assert (own["body.parametrizations.weight.0._u"], own["body.parametrizations.weight.0._v"]) == (False, True)
    assert own["body.bias"] is False
    for averaged, message in (("passes", "passes is int64"), ("bank", "bank is named in both")):
        with pytest.raises(ModelError, match=message):
            take_inventory(model, local=["bank"], averaged=[averaged])


def test_frozen_parameters_take_part_when_they_are_to_thaw() -> None:
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 1))
    model.codes = nn.Parameter(torch.zeros(3, dtype=torch.uint8), requires_grad=False)  # as quantized layers have
    assert names(model, thaw=True) == ["0.weight", "0.bias", "1.weight", "1.bias"]


class Subclass(torch.Tensor):
    pass


def holding(**parameters: torch.Tensor) -> nn.Module:
    model = nn.Linear(2, 2)
    for name, values in parameters.items():
        model.register_parameter(name, nn.Parameter(values))
    return model


def unstorable() -> nn.Module:
    model = nn.Linear(2, 2)
    model.register_buffer("odd", torch.zeros(2, dtype=torch.complex128))
    return model


STORAGE = torch.zeros(6)


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (holding(odd=torch.zeros(2, dtype=torch.complex64)), "odd is complex64.*float32"),
        (holding(odd=torch.zeros(2, dtype=torch.float8_e4m3fn)), "odd is float8_e4m3fn"),
        (holding(odd=torch.eye(2).to_sparse()), "odd is sparse.*dense"),
        (holding(odd=torch.zeros(2, device="meta")), "odd is on device meta"),
        (holding(odd=torch.zeros(2).as_subclass(Subclass)), "odd is a Subclass"),
        (nn.Sequential(nn.Linear(2, 2), nn.LazyLinear(3)), r"1\.weight has no shape yet"),
        (holding(whole=STORAGE[:4], odd=STORAGE[1:3]), "odd and whole .* share memory"),
        (unstorable(), "odd is complex128.*persistent=False"),
        (nn.Linear(2, 2).requires_grad_(False), "no parameter that requires a gradient"),
        (nn.ReLU(), "no parameter that requires a gradient"),
    ],
    ids=["complex", "float8", "sparse", "meta", "subclass", "lazy", "overlapping", "unstorable", "frozen", "empty"],
)
def test_a_model_that_cannot_be_exchanged_is_refused_and_the_tensor_named(model: nn.Module, message: str) -> None:
    with pytest.raises(ModelError, match=message):
        take_inventory(model)


def test_neighbors_in_one_storage_do_not_overlap() -> None:
    assert len(take_inventory(holding(first=STORAGE[:3], second=STORAGE[3:])).exchanged) == 4


def test_what_the_user_names_is_neither_exchanged_nor_compared() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 2).requires_grad_(False))
    model.tied = model[0].weight  # it is local under each of its names
    inventory = take_inventory(model, ["0.weight", "1.running_*", "2.*"])
    assert [spec.name for spec in inventory.specs] == ["0.bias", "1.weight", "1.bias"]
    assert FrozenSaver(inventory, "").comparison.at_start() == {}


def test_a_pattern_that_fits_nothing_is_an_error_with_the_nearest_names() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    with pytest.raises(ModelError, match=r"'1\.running_meen' in join\(local=.*: 1\.running_mean, "):
        take_inventory(model, ["1.running_meen"])
    with pytest.raises(ModelError, match=r"local=\['0\.\*'\]"):
        take_inventory(model, "0.*")


def test_a_divided_model_has_the_same_parameters_after_an_evaluation() -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))
        for layer in (model[0], model):
            fully_shard(layer, mesh=init_device_mesh("cpu", (1,)))
        before = take_inventory(model)
        with torch.no_grad():
            model(torch.ones(1, 2))
        assert any(entry.current() is not entry.tensor for entry in before.exchanged), "torch has left whole ones"
        after = take_inventory(model)
    finally:
        dist.destroy_process_group()
    assert all(now.tensor is then.tensor for now, then in zip(after.exchanged, before.exchanged, strict=True))


DTYPES = sorted(
    {each for each in vars(torch).values() if isinstance(each, torch.dtype) and storable(dtype_name(each))}, key=str
)


def test_all_dtypes_of_the_format_can_be_written() -> None:
    assert {dtype_name(dtype) for dtype in DTYPES} >= set(model_file._CODES)


@pytest.mark.parametrize("dtype", DTYPES, ids=dtype_name)
def test_every_dtype_that_we_write_is_read_as_it_was(dtype: torch.dtype, tmp_path: Path) -> None:
    path, tensor = tmp_path / "model.safetensors", torch.arange(48, dtype=torch.uint8).view(dtype)
    if dtype is torch.bool:
        tensor = torch.tensor([True, False])
    write_tensors(
        path, [StoredEntry("x", dtype_name(dtype), tuple(tensor.shape), tensor.nbytes)], host_parts(tensor), {}
    )
    with safetensors.safe_open(path, "pt") as file:
        for read in (file.get_tensor("x"), safetensors.torch.load_file(path)["x"]):
            assert (read.dtype, read.shape) == (dtype, tensor.shape)
            assert read.view(torch.uint8).tolist() == tensor.view(torch.uint8).tolist()
    assert not dtype_problem(dtype)


def test_dtype_that_an_old_library_cannot_read_is_refused_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    def load(data: bytes) -> dict[str, torch.Tensor]:
        if b"C64" in data:
            raise SafetensorError("Error while deserializing header: InvalidHeaderDeserialization")
        return read(data)

    read = safetensors.torch.load
    monkeypatch.setattr(safetensors.torch, "load", load)
    monkeypatch.setattr(inventory, "version", lambda name: "0.5.3")
    dtype_problem.cache_clear()
    model = nn.Linear(2, 1)
    take_inventory(model)
    model.register_buffer("wave", torch.zeros(2, dtype=torch.complex64))
    try:
        with pytest.raises(ModelError, match="wave is complex64.* 0.5.3 .*'safetensors>=0.7'"):
            take_inventory(model)
    finally:
        dtype_problem.cache_clear()
