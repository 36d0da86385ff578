"""List a model's `state_dict` as plain tensors, which can be read, compared and stored as bytes.

A quantized weight consists of several such tensors, its *parts*: the codes, their scales, and maybe tables.
bitsandbytes adds them to `state_dict` by itself. torchao hides them in a tensor subclass without memory of its own;
they get the names that torchao's own safetensors files use, so that `layer.weight` becomes `layer._weight_qdata` and
`layer._weight_scale`.

A call of `state_dict` may be costly: each 4-bit layer of bitsandbytes waits for the GPU in it. So a pass over the
tensors makes one call, and only the training thread does.
"""

from __future__ import annotations

import contextlib
import importlib
import json
from collections.abc import Iterator

import torch
from torch import nn

from adpsgd_node.core.tensor import QUANT_STATE
from adpsgd_node.trainer.tensors.inventory import dtype_name
from adpsgd_node.trainer.tensors.sharded import is_sharded, local_part

_4BIT_PARTS = ("", ".absmax", ".quant_map", ".nested_absmax", ".nested_quant_map")
_8BIT_SCALES = "SCB"


class StateTensors:
    """The tensors of one call of a model's `state_dict`."""

    def __init__(self, model: nn.Module) -> None:
        # Other values are from get_extra_state(); a file can only hold tensors.
        self._state = {name: value for name, value in model.state_dict().items() if isinstance(value, torch.Tensor)}
        self.tensors: dict[str, torch.Tensor] = {}
        """All plain tensors by name, tied ones under each of their names."""
        self.parts: dict[str, str] = {}
        """The names of all parts of quantized weights, each with the dtype of the subclass that holds it, if any."""
        self.holders: dict[str, str] = {}
        """The name of that subclass in `state_dict`, by the name of the part."""
        added: list[str] = []
        for name, value in self._state.items():
            for part, tensor in flatten(name, value):
                self.tensors[part] = tensor
                if part != name:
                    self.parts[part], self.holders[part] = dtype_name(value.dtype), name
            if QUANT_STATE in name:
                added += [name, *(name.partition(QUANT_STATE)[0] + suffix for suffix in _4BIT_PARTS)]
            elif name.rpartition(".")[2] == _8BIT_SCALES:
                added += [name, name.removesuffix(_8BIT_SCALES) + "weight"]
        self.parts |= {name: "" for name in added if name in self._state}

    def distinct(self) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
        """Return the tensors by name, tied ones once, and a mapping from their other names to the first."""
        tensors: dict[str, torch.Tensor] = {}
        aliases: dict[str, str] = {}
        first_names: dict[object, str] = {}
        for name, value in self.tensors.items():
            key = identity(value)
            if value.numel() and key in first_names:
                aliases[name] = first_names[key]
                continue
            first_names[key] = name
            tensors[name] = value
        return tensors, aliases

    def metadata(self) -> dict[str, str]:
        """Return the metadata with which torchao and Transformers rebuild quantized weights from a file of their parts.

        It is empty for other models, and leaves out the classes that torchao cannot rebuild.
        """
        wrapped = {name: value for name, value in self._state.items() if name not in self.tensors}
        if not any(type(value).__module__.startswith("torchao.") for value in wrapped.values()):
            return {}
        try:
            module = importlib.import_module("torchao.prototype.safetensors.safetensors_utils")
            encoder = module.TensorSubclassAttributeJSONEncoder
        except (ImportError, AttributeError):  # this version of torchao has no such files
            return {}
        described = {}
        for name, value in self._state.items():
            if "." in name:  # torchao expects the name of a module in each
                with contextlib.suppress(TypeError, ValueError, NotImplementedError):
                    described[name] = json.dumps(value if name in wrapped else {"_type": "Tensor"}, cls=encoder)
        return {**described, "tensor_names": json.dumps(list(described))}


def identity(tensor: torch.Tensor) -> object:
    """Return a key that is equal for tied tensors, which are one tensor under two names, and differs for all others."""
    return local_part(tensor).data_ptr(), tensor.shape, tensor.stride(), tensor.dtype, tensor.device


def flatten(name: str, tensor: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield a tensor with its name, or the plain tensors inside it if it is a subclass that wraps some."""
    if is_sharded(tensor) or not hasattr(tensor, "__tensor_flatten__"):
        yield name, tensor
        return
    path, dot, slot = name.rpartition(".")
    for attribute in tensor.__tensor_flatten__()[0]:
        if isinstance(inner := getattr(tensor, attribute), torch.Tensor):
            yield from flatten(f"{path}{dot}_{slot}_{attribute}", inner.detach())
