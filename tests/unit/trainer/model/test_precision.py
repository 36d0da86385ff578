"""Copies of a frozen base that differ only in precision count as one; another base does not, in any dtype."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn

from adpsgd_node.checkpoint.models.best_file import why_unfit
from adpsgd_node.checkpoint.models.frozen_file import find_large
from adpsgd_node.core.joining.precision import differing_values
from adpsgd_node.core.tensor import CHANGED_PARAMETER, FrozenDigests
from adpsgd_node.errors import CheckpointError, ModelError
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.model.save import take_best, write_state_dict
from adpsgd_node.trainer.model.state_tensors import StateTensors
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.quantized import WIDTH, EightBit, FourBit, Plain, Tuned, digests_of, saved

pytestmark = pytest.mark.extended

DTYPES = (torch.bfloat16, torch.float16, torch.float32)
PAIRS = list(itertools.permutations(DTYPES, 2))
KINDS = [Plain, FourBit, EightBit]


def differences(one: nn.Module, other: nn.Module) -> list[str]:
    return differing_values(digests_of(one), digests_of(other))


def base_of(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name: value.clone() for name, value in StateTensors(model).tensors.items() if name.startswith("base.")}


def assert_base(model: nn.Module, expected: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(base_of(model), expected, rtol=0, atol=0)


def upcast(weight: torch.Tensor) -> nn.Module:
    """Return a layer as PEFT's `prepare_model_for_kbit_training` leaves those that are not quantized."""
    return Plain(weight.float())


def by_bitsandbytes(*, nested: bool) -> Callable[[torch.Tensor], nn.Module]:
    def quantize(weight: torch.Tensor) -> nn.Module:
        library = pytest.importorskip("bitsandbytes")
        options = {"compress_statistics": nested, "quant_type": "nf4"}
        layer = library.nn.Linear4bit(WIDTH, WIDTH, bias=False, **options)
        layer.weight = library.nn.Params4bit(weight, requires_grad=False, module=layer, **options)
        return layer.to("cpu")

    return quantize


def by_torchao(weight: torch.Tensor) -> nn.Module:
    library = pytest.importorskip("torchao.quantization")
    layer = nn.Linear(WIDTH, WIDTH, bias=False)
    layer.weight = nn.Parameter(weight, requires_grad=False)
    library.quantize_(layer, library.Int8WeightOnlyConfig())
    return layer


REAL = [by_bitsandbytes(nested=True), by_bitsandbytes(nested=False), by_torchao]


@pytest.mark.parametrize("kind", [*KINDS, upcast, *REAL])
def test_the_same_base_is_alike_in_all_dtypes_and_another_is_not(kind) -> None:
    for ours, theirs in PAIRS:
        assert differences(Tuned(kind, ours), Tuned(kind, theirs)) == []
        assert differences(Tuned(kind, ours), Tuned(kind, theirs, seed=1))


@pytest.mark.parametrize("kind", [*KINDS, *REAL])
def test_a_base_that_was_tuned_a_little_is_noticed_in_another_dtype(kind) -> None:
    def tuned(weight: torch.Tensor) -> nn.Module:
        noise = 0.001 * torch.randn(weight.shape, generator=torch.Generator().manual_seed(5))
        return kind((weight + noise).to(weight.dtype))

    assert differences(Tuned(kind, torch.bfloat16, layers=4), Tuned(tuned, torch.float16, layers=4))


def test_only_the_tensor_with_other_appended_rows_differs() -> None:
    other = Tuned(Plain, torch.float16)
    other.base[1].weight[-1] = 1
    assert differences(Tuned(Plain), other) == ["base.1.weight"]


@pytest.mark.parametrize("dtype", DTYPES)
def test_in_the_same_dtype_the_smallest_difference_counts(dtype: torch.dtype) -> None:
    other = Tuned(Plain, dtype)
    other.base[0].weight[0, 0] *= 1 + torch.finfo(dtype).eps
    assert differences(Tuned(Plain, dtype), other) == ["base.0.weight"]


def test_a_parameter_that_only_one_script_changes_differs_however_little() -> None:
    ours, theirs = digests_of(Tuned(Plain)), digests_of(Tuned(Plain, torch.float16))
    changed = FrozenDigests({**theirs.tensors, "base.0.weight": CHANGED_PARAMETER}, theirs.samples)
    assert differing_values(ours, changed) == ["base.0.weight"]


@pytest.mark.parametrize("kind", [*KINDS, *REAL])
def test_a_restart_in_another_dtype_keeps_the_scripts_copy_of_the_same_base(kind, tmp_path: Path, recwarn) -> None:
    files = [str(tmp_path / name) for name in saved(Tuned(kind), tmp_path).files]
    model = Tuned(kind, torch.float16)
    own, frozen = base_of(model), FrozenSaver(take_inventory(model), "")
    frozen.load_files(files)
    frozen.load_buffers(base_of(Tuned(kind)) if kind is not Plain else {})  # earlier versions keep small parts there
    assert_base(model, own)
    assert not [each for each in recwarn if "other values" in str(each.message)]


@pytest.mark.parametrize("kind", [*KINDS, *REAL])
@pytest.mark.parametrize("dtype", DTYPES)
def test_a_restart_with_another_base_gets_that_of_the_run(kind, dtype: torch.dtype, tmp_path: Path) -> None:
    first, model = Tuned(kind), Tuned(kind, dtype, seed=1)
    files = [str(tmp_path / name) for name in saved(first, tmp_path).files]
    with pytest.warns(RuntimeWarning, match="other values in this script"):
        FrozenSaver(take_inventory(model), "").load_files(files)
    assert differences(first, model) == []


def test_what_cannot_be_converted_is_refused_with_both_types(tmp_path: Path) -> None:
    files = [str(tmp_path / name) for name in saved(Tuned(Plain), tmp_path).files]
    model = Tuned(FourBit)
    own = base_of(model)
    with pytest.raises(ModelError, match=r"base\.0\.weight is bfloat16\[320, 320\] in the run so far and uint8\["):
        FrozenSaver(take_inventory(model), "").load_files(files)
    assert_base(model, own)


def test_values_that_overflow_float16_are_refused(tmp_path: Path) -> None:
    files = [str(tmp_path / name) for name in saved(Tuned(lambda weight: Plain(1e8 * weight)), tmp_path).files]
    with pytest.raises(ModelError, match=r"is bfloat16 in the run, .* too large for float16"):
        FrozenSaver(take_inventory(Tuned(Plain, torch.float16)), "").load_files(files)


@pytest.mark.parametrize("kind", KINDS)
def test_a_peers_best_model_replaces_only_what_was_trained(kind, tmp_path: Path) -> None:
    theirs, model = Tuned(kind), Tuned(kind, torch.float32)
    path, own = write_state_dict(tmp_path / "best.safetensors", theirs, {}), base_of(model)
    assert why_unfit(path, FrozenSaver(take_inventory(model), "").capture().tensors) == ""
    take_best(model, path, ())
    assert torch.equal(model.head.weight, theirs.head.weight)
    assert_base(model, own)


def test_a_base_that_the_script_casts_later_is_never_exported_under_its_former_dtype(tmp_path: Path) -> None:
    model = Tuned(Plain)
    frozen = FrozenSaver(take_inventory(model), str(tmp_path))
    frozen.start()
    frozen.wait_until_written(lambda: False)
    model.base.half()
    rest = frozen.capture()
    with pytest.raises(CheckpointError, match=r"is bfloat16 in .*, and float16 in the model"):
        find_large(rest, tmp_path)
    frozen.write(1, rest)
    assert set(find_large(frozen.capture(), tmp_path)) == {"base.0.weight", "base.1.weight"}
