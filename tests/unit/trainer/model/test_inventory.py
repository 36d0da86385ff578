from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.errors import ModelError
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.model.inventory import take_inventory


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
    assert [spec.name for spec in take_inventory(model).specs] == ["weight", "bias"]
    assert caplog.text == ""
    assert [spec.name for spec in take_inventory(model, averaged=["mask"]).specs] == ["weight", "bias"]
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
    names = dict(model.named_buffers())
    entries = {entry.spec.name: entry.own for entry in take_inventory(model).exchanged if entry.spec.name in names}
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
    for averaged, message in {
        "passes": "passes is int64, so it cannot be averaged",
        "bank": "bank is named in both lists",
    }.items():
        with pytest.raises(ModelError, match=message):
            take_inventory(model, local=["bank"], averaged=[averaged])


def test_frozen_parameters_take_part_when_they_are_to_thaw() -> None:
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 1))
    model.codes = nn.Parameter(torch.zeros(3, dtype=torch.uint8), requires_grad=False)  # as quantized layers have
    assert [spec.name for spec in take_inventory(model, thaw=True).specs] == [
        "0.weight",
        "0.bias",
        "1.weight",
        "1.bias",
    ]


def with_parameter(parameter: nn.Parameter) -> nn.Module:
    model = nn.Linear(2, 2)
    model.odd = parameter
    return model


def overlapping() -> nn.Module:
    model = nn.Linear(2, 2)
    model.odd = nn.Parameter(model.weight.data.view(-1)[1:3])
    return model


def unstorable() -> nn.Module:
    model = nn.Linear(2, 2)
    model.register_buffer("odd", torch.zeros(2, dtype=torch.complex128))
    return model


def frozen() -> nn.Module:
    return nn.Linear(2, 2).requires_grad_(False)


class Subclass(torch.Tensor):
    pass


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (with_parameter(nn.Parameter(torch.zeros(2, dtype=torch.complex64))), "odd is complex64.*float32"),
        (with_parameter(nn.Parameter(torch.zeros(2, dtype=torch.float8_e4m3fn))), "odd is float8_e4m3fn"),
        (with_parameter(nn.Parameter(torch.eye(2).to_sparse())), "odd is sparse.*dense"),
        (with_parameter(nn.Parameter(torch.zeros(2, device="meta"))), "odd is on device meta"),
        (with_parameter(nn.Parameter(torch.zeros(2).as_subclass(Subclass))), "odd is a Subclass"),
        (nn.Sequential(nn.Linear(2, 2), nn.LazyLinear(3)), r"1\.weight has no shape yet"),
        (overlapping(), "odd and weight are two tensors that share memory"),
        (unstorable(), "odd is complex128.*persistent=False"),
        (frozen(), "no parameter that requires a gradient"),
        (nn.ReLU(), "no parameter that requires a gradient"),
    ],
    ids=["complex", "float8", "sparse", "meta", "subclass", "lazy", "overlapping", "unstorable", "frozen", "empty"],
)
def test_a_model_that_cannot_be_exchanged_is_refused_and_the_tensor_named(model: nn.Module, message: str) -> None:
    with pytest.raises(ModelError, match=message):
        take_inventory(model)


def test_neighbors_in_one_storage_do_not_overlap() -> None:
    storage = torch.zeros(6)
    model = nn.Module()
    model.first, model.second = nn.Parameter(storage[:3]), nn.Parameter(storage[3:])
    assert len(take_inventory(model).exchanged) == 2


def test_what_the_user_names_is_neither_exchanged_nor_compared() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 2).requires_grad_(False))
    model[0].weight = nn.Parameter(torch.ones(2, 2))
    inventory = take_inventory(model, ["0.weight", "1.running_*", "2.*"])
    assert [spec.name for spec in inventory.specs] == ["0.bias", "1.weight", "1.bias"]
    assert FrozenSaver(inventory, "").comparison.at_start() == {}


def test_a_tied_tensor_is_local_under_each_of_its_names() -> None:
    model = nn.ModuleDict({"embed": nn.Embedding(3, 2), "head": nn.Linear(2, 3)})
    model["head"].weight = model["embed"].weight
    assert [spec.name for spec in take_inventory(model, ["head.weight"]).specs] == ["head.bias"]


def test_a_pattern_that_fits_nothing_is_an_error_with_the_nearest_names() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    with pytest.raises(
        ModelError, match=r"'1\.running_meen' in join\(local=.* matches no .* names are: 1\.running_mean, "
    ):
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
