"""Frozen bases that are stored as torchao and bitsandbytes store theirs, without these libraries."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors
from adpsgd_node.core.tensor import FrozenDigests
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.tensors.inventory import take_inventory

WIDTH = 320
"""Of a layer: its weight is large in every dtype."""


class Wrapped(torch.Tensor):
    """A weight of 8-bit codes and a scale for each row, with no memory of its own."""

    @staticmethod
    def __new__(cls, qdata: torch.Tensor, scale: torch.Tensor) -> Wrapped:
        return torch.Tensor._make_wrapper_subclass(cls, qdata.shape, dtype=scale.dtype, device=qdata.device)

    def __init__(self, qdata: torch.Tensor, scale: torch.Tensor) -> None:
        self.qdata, self.scale = qdata, scale

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["qdata", "scale"], None

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is not torch.ops.aten.detach.default:
            raise NotImplementedError(func)
        return cls(args[0].qdata, args[0].scale)


class EightBit(nn.Module):
    def __init__(self, weight: torch.Tensor) -> None:
        super().__init__()
        scale = weight.abs().amax(1, keepdim=True) / 127
        codes = (weight.float() / scale.float()).round().clamp(-127, 127).to(torch.int8)
        self.weight = nn.Parameter(Wrapped(codes, scale), requires_grad=False)


class FourBit(nn.Module):
    """A weight of packed 4-bit codes, whose scales are quantized, too, and appear only in `state_dict`."""

    def __init__(self, weight: torch.Tensor) -> None:
        super().__init__()
        blocks = weight.float().reshape(-1, 64)
        absmax = blocks.abs().amax(1)
        codes = (7.5 * blocks / absmax[:, None] + 7.5).round().to(torch.uint8).reshape(-1, 2)
        self.weight = nn.Parameter(16 * codes[:, :1] + codes[:, 1:], requires_grad=False)
        rest = (absmax - absmax.mean()).reshape(-1, 64)
        nested = rest.abs().amax(1)
        self.weight.quant_state = SimpleNamespace(
            absmax=(127 * rest / nested[:, None] + 127).round().to(torch.uint8).reshape(-1),
            nested=nested,
            offset=absmax.mean(),
            dtype=str(weight.dtype).removeprefix("torch."),
        )

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        state = self.weight.quant_state
        text = json.dumps({"dtype": state.dtype, "shape": [WIDTH, WIDTH], "nested_offset": state.offset.item()})
        added = {
            "absmax": state.absmax,
            "nested_absmax": state.nested,
            "nested_quant_map": torch.linspace(-1, 1, 255),
            "quant_state.bitsandbytes__nf4": torch.tensor(list(text.encode()), dtype=torch.uint8),
        }
        destination.update({f"{prefix}weight.{key}": value for key, value in added.items()})


class Plain(nn.Module):
    def __init__(self, weight: torch.Tensor) -> None:
        super().__init__()
        self.weight = nn.Parameter(weight, requires_grad=False)


class Tuned(nn.Module):
    """Frozen layers of one kind, loaded in `dtype` from the weights that `seed` stands for, and a float32 head."""

    def __init__(self, kind: type[nn.Module], dtype: torch.dtype = torch.bfloat16, seed: int = 0, layers: int = 2):
        super().__init__()
        generator = torch.Generator().manual_seed(seed)
        weights = (0.02 * torch.randn(WIDTH, WIDTH, generator=generator) for _ in range(layers))
        self.base = nn.ModuleList(kind(weight.to(dtype)) for weight in weights)
        self.head = nn.Linear(4, 1)


def digests_of(model: nn.Module) -> FrozenDigests:
    """Return what a script with this model tells its daemon at the start."""
    frozen = FrozenSaver(take_inventory(model), "")
    return FrozenDigests(frozen.comparison.at_start(), frozen.samples())


def saved(model: nn.Module, folder: Path) -> FrozenTensors:
    """Write a model's frozen tensors to a folder, as its script does, and return their description."""
    frozen = FrozenSaver(take_inventory(model), str(folder))
    frozen.start()
    frozen.wait_until_written(lambda: False)
    return frozen.capture()
