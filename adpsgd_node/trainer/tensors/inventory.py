"""Sort a model's tensors: which are averaged, which must be the same on all nodes, which are each node's own.

| tensor | what is done with it |
|---|---|
| parameter that requires a gradient | averaged |
| frozen parameter | compared among nodes (`frozen.py`); averaged with `thaw`, or when the user names it |
| buffer `running_*`, as normalization layers have | averaged |
| other floating-point buffer: spectral norm's vectors, a memory bank | a new node copies a peer's, then has its own |
| integer buffer | compared; each node's own once it changes |
| mask that `torch.nn.utils.prune` adds later | each node's own (`pruning.py`) |
| buffer not in `state_dict`, and any tensor that the user names as local | each node's own |

The averaged tensors and the other floating-point buffers are called *exchanged*. They are stored in the model buffer,
the memory that is shared with the daemon, and define the schema: the names, shapes and dtypes on which all nodes must
agree. Tied parameters count once.

A model that cannot be exchanged, or could not be written to a model file at the end, is rejected before training.
"""

from __future__ import annotations

import functools
import glob
import logging
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from fnmatch import fnmatchcase
from importlib.metadata import version
from itertools import chain, pairwise

import safetensors.torch
import torch
from safetensors import SafetensorError
from torch import nn

from adpsgd_node.checkpoint.model_file import StoredEntry, encode_header, item_bytes, storable
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.errors import ModelError
from adpsgd_node.trainer.tensors.pruning import MASK, other_name
from adpsgd_node.trainer.tensors.sharded import division_problem, is_sharded, local_part, reshard

_EXCHANGED_DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.float64)
_PARALLEL = nn.parallel.DistributedDataParallel
_RUNNING = "running_"
"""Prefix of the names of running statistics in torch's normalization layers, and by convention in others."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ExchangedTensor:
    """One tensor of the model that takes part in exchanges, and where the model keeps it."""

    spec: TensorSpec
    tensor: torch.Tensor
    owner: nn.Module
    slot: str
    """Name of the attribute of `owner` that holds the tensor. Training may replace a buffer there by a new tensor."""
    is_variance: bool
    """Whether the tensor is a running variance, which must not be below 0."""
    own: bool = False
    """Whether a node copies this buffer only when it joins, and then keeps its own value instead of averaging."""

    def current(self) -> torch.Tensor:
        """Return the tensor that the model currently has in this place. Raises `ModelError` if it was removed."""
        place = self.owner._buffers if self.spec.segment is Segment.BUFFERS else self.owner._parameters
        found = place.get(self.slot)
        if found is None and self.spec.segment is Segment.PARAMETERS:
            found = place.get(other_name(self.slot))
        elif found is None and self.own and self.slot.endswith(MASK):  # by `prune.remove`
            found = self.tensor
        if found is None:
            raise ModelError(
                f"{self.spec.name} was removed from the model after join(): change the model before join() instead"
            )
        return found

    def put_back(self) -> None:
        """Put the original tensor back into the model, with the value of the buffer that has replaced it."""
        with torch.no_grad():
            self.tensor.copy_(self.current())
        self.owner._buffers[self.slot] = self.tensor


@dataclass(frozen=True, slots=True)
class Inventory:
    """The tensors of a model that are exchanged: parameters, then buffers, each in the order of `state_dict`."""

    model: nn.Module
    exchanged: tuple[ExchangedTensor, ...]
    devices: tuple[torch.device, ...]
    """The devices of the exchanged tensors, in the order of these tensors. Frozen tensors may lie on further ones."""
    local: frozenset[str] = frozenset()
    """Names in `state_dict` of the tensors that the user declared each node's own."""
    sharded_rest: Mapping[str, torch.Tensor] = field(default_factory=dict)
    """The frozen parameters that `fully_shard` has sharded among the ranks, by name."""

    @property
    def specs(self) -> tuple[TensorSpec, ...]:
        return tuple(entry.spec for entry in self.exchanged)

    @property
    def device(self) -> torch.device:
        """The device of the first exchanged parameter."""
        return self.devices[0]

    @property
    def all_devices(self) -> tuple[torch.device, ...]:
        """The devices of all parameters and buffers, including the frozen ones."""
        tensors = chain(self.model.parameters(), self.model.buffers())
        return tuple(dict.fromkeys(chain(self.devices, (tensor.device for tensor in tensors if not tensor.is_meta))))

    @property
    def is_plain(self) -> bool:
        """Whether every exchanged tensor is fp32 on the CPU, so that the model can live in the model buffer itself."""
        return all(entry.tensor.is_cpu and entry.tensor.dtype is torch.float32 for entry in self.exchanged)

    @property
    def is_sharded(self) -> bool:
        """Whether `fully_shard` has sharded parameters among the ranks."""
        return any(is_sharded(entry.tensor) for entry in self.exchanged)

    @property
    def device_name(self) -> str:
        """Names of the model's devices for display, such as `CPU`, `Tesla T4` or `2 x Tesla T4 + CPU`."""
        counts = Counter(map(_device_name, self.all_devices))
        return " + ".join(name if count == 1 else f"{count} x {name}" for name, count in counts.items())


def take_inventory(
    model: nn.Module, local: Sequence[str] = (), averaged: Sequence[str] = (), *, thaw: bool = False
) -> Inventory:
    """Find the tensors to exchange. Raises `ModelError` naming a tensor that cannot be exchanged.

    local: name patterns of tensors that stay each node's own.
    averaged: name patterns of frozen parameters and buffers to average.
    thaw: average all frozen parameters, too, so that the script may unfreeze them later.
    """
    model = plain_model(model)
    reshard(model)
    _check_offloading(model)
    own, wanted = _matching(model, local, "local"), _matching(model, averaged, "averaged")
    if both := own & wanted:
        raise ModelError(
            f"{min(both)} is named in both lists of join(), local=[...] and averaged=[...]: remove {min(both)} from "
            "one of the two lists"
        )
    found = (*_parameters(model, wanted, thaw=thaw), *_buffers(model, wanted))
    entries = tuple(entry for entry in found if entry.spec.name not in own)
    if not any(entry.spec.segment is Segment.PARAMETERS for entry in entries):
        raise ModelError(
            "the model has no parameter that requires a gradient, so nodes would have nothing to average: "
            "pass join() the model that is trained"
        )
    sharded_rest = _sharded_rest(model, entries)
    _check_stored(model)
    _check_aliases(entries)
    devices = tuple(dict.fromkeys(entry.tensor.device for entry in entries))
    return Inventory(model, entries, devices, own, sharded_rest)


def plain_model(model: nn.Module) -> nn.Module:
    """Return the model inside the wrappers of torch.compile and DistributedDataParallel, which prefix its names."""
    while inner := getattr(model, "_orig_mod", None) or (model.module if isinstance(model, _PARALLEL) else None):
        model = inner
    return model


def dtype_name(dtype: torch.dtype) -> str:
    """Return a dtype's name as in the schema, such as `float32`."""
    return str(dtype).removeprefix("torch.")


def _device_name(device: torch.device) -> str:
    """Return the name of a GPU, or else the kind of device."""
    get_name = getattr(torch.get_device_module(device), "get_device_name", None)
    return str(get_name(device)) if get_name else device.type.upper()


def _check_offloading(model: nn.Module) -> None:
    """Reject weights that Accelerate keeps on the CPU or the disk, and loads only for each forward pass.

    Meanwhile the model has tensors without values in their place. The hook that loads them is on their own module, or
    on one around it.
    """
    for path, module in model.named_modules():
        hook = getattr(module, "_hf_hook", None)
        if not any(getattr(one, "offload", False) is True for one in getattr(hook, "hooks", (hook,))):
            continue
        for name, tensor in chain(module.named_parameters(path), module.named_buffers(path)):
            if tensor.is_meta:
                raise ModelError(
                    f'Accelerate has offloaded {name} to the CPU or the disk, as device_map="auto" does when the GPUs '
                    "are too small. Nodes cannot read such weights, so the whole model must fit on this machine's "
                    'GPUs: load it in 4 or 8 bits, use more GPUs, raise max_memory, or remove "cpu" and "disk" from '
                    "device_map"
                )


def _matching(model: nn.Module, patterns: Sequence[str], argument: str) -> frozenset[str]:
    """Return the names of all tensors that match one of the `fnmatch` patterns, with all names of a tied tensor.

    Raises `ModelError` for a pattern that matches nothing.

    argument: the argument of `join` that has the patterns, for error messages.
    """
    if isinstance(patterns, str):
        raise ModelError(f"join({argument}=...) takes a list of name patterns: write {argument}=[{patterns!r}]")
    tensors = dict(model.named_parameters(remove_duplicate=False)) | dict(model.named_buffers(remove_duplicate=False))
    found = set()
    for pattern in patterns:
        # A plain name is looked up, as --auto passes one for each of maybe thousands of parameters.
        names = [pattern] if pattern in tensors and glob.escape(pattern) == pattern else tensors
        fitting = {id(tensors[name]) for name in names if fnmatchcase(name, pattern)}
        if not fitting:
            near = ", ".join(get_close_matches(pattern, tensors, cutoff=0.0)) or "none at all"
            raise ModelError(
                f"{pattern!r} in join({argument}=[...]) matches no parameter or buffer of the model; the closest names "
                f"are: {near}"
            )
        found |= fitting
    return frozenset(name for name, tensor in tensors.items() if id(tensor) in found)


def _parameters(model: nn.Module, averaged: frozenset[str], *, thaw: bool) -> Iterator[ExchangedTensor]:
    """Yield the parameters to average: trained ones, those named in `averaged`, and with `thaw` all."""
    for name, parameter in model.named_parameters():
        may_thaw = thaw and parameter.dtype in _EXCHANGED_DTYPES  # quantized ones are never trained
        if parameter.requires_grad or may_thaw or name in averaged:
            _check_tensor(name, parameter)
            if parameter.dtype not in _EXCHANGED_DTYPES:
                raise ModelError(
                    f"parameter {name} is {dtype_name(parameter.dtype)}, which cannot be averaged: "
                    "convert it to float32, bfloat16, float16 or float64"
                )
            yield _entry(model, name, parameter, Segment.PARAMETERS)


def _buffers(model: nn.Module, averaged: frozenset[str]) -> Iterator[ExchangedTensor]:
    """Yield the buffers to store in the model buffer: those in `state_dict` that have finite floating-point values.

    Running statistics and the buffers named in `averaged` are averaged. All others are marked as each node's own.
    """
    persistent = model.state_dict(keep_vars=True)
    for name, buffer in model.named_buffers():
        slot, wanted = name.rpartition(".")[2], name in averaged
        if persistent.get(name) is not buffer or buffer.dtype not in _EXCHANGED_DTYPES:
            if wanted:
                what = "not in state_dict" if persistent.get(name) is not buffer else dtype_name(buffer.dtype)
                raise ModelError(
                    f"buffer {name} is {what}, so it cannot be averaged: remove it from join(..., averaged=[...])"
                )
            continue
        _check_tensor(name, buffer)
        statistic = wanted or slot.startswith(_RUNNING)
        if not bool(torch.isfinite(buffer).all()):  # e.g. an attention mask of -inf: the average of two is NaN
            if statistic:
                _log.warning(
                    "buffer %s contains NaN or infinity, so nodes do not average this buffer, and each node keeps "
                    "its own values. If the buffer should have no such values, correct the script",
                    name,
                )
            continue
        yield _entry(model, name, buffer, Segment.BUFFERS, own=not statistic)


def _entry(
    model: nn.Module, name: str, tensor: torch.Tensor, segment: Segment, *, own: bool = False
) -> ExchangedTensor:
    """Return a tensor's entry, with the module and attribute where the model keeps it."""
    path, _, slot = name.rpartition(".")
    owner = model.get_submodule(path)
    spec = TensorSpec(name, tuple(tensor.shape), dtype_name(tensor.dtype), segment)
    is_variance = slot == "running_var" and isinstance(owner, nn.modules.batchnorm._NormBase)
    return ExchangedTensor(spec, tensor, owner, slot, is_variance, own)


def _check_tensor(name: str, tensor: torch.Tensor) -> None:
    """Raise `ModelError` unless a tensor is an ordinary dense one on the CPU or an accelerator."""
    if isinstance(tensor, nn.UninitializedParameter | nn.UninitializedBuffer):
        raise ModelError(f"{name} has no shape yet (a lazy module): run one forward pass before join()")
    if is_sharded(tensor):
        if why := division_problem(tensor):
            raise ModelError(
                f"{name} {why}, which adpsgd-node does not support: use fully_shard(model) over all ranks, or "
                "DistributedDataParallel"
            )
    elif type(tensor.data) is not torch.Tensor:
        raise ModelError(
            f"{name} is a {type(tensor.data).__name__}, but each node needs the whole model in plain tensors: "
            "call join() with the model before it is sharded or quantized"
        )
    if tensor.layout is not torch.strided:
        raise ModelError(f"{name} is sparse ({tensor.layout}): replace it by a dense tensor before join()")
    try:
        torch.get_device_module(tensor.device)
    except RuntimeError:  # as for `meta`, whose tensors have no values
        raise ModelError(f"{name} is on device {tensor.device}: move the model to the CPU or an accelerator") from None


def _sharded_rest(model: nn.Module, entries: Sequence[ExchangedTensor]) -> dict[str, torch.Tensor]:
    """Return the parameters that are sharded among the ranks and not exchanged, by name.

    Raises `ModelError` if the model is sharded in a way that is not supported.
    """
    if any(type(module).__name__ == "FullyShardedDataParallel" for module in model.modules()):
        raise ModelError(
            "FullyShardedDataParallel (FSDP1) hides the model's parameters, so they cannot be averaged: use "
            "torch.distributed.fsdp.fully_shard (FSDP2), or DistributedDataParallel. For that, Transformers "
            'needs version 5, and fsdp_config={"fsdp_version": 2}'
        )
    exchanged = {id(entry.tensor) for entry in entries}
    rest = {}
    for name, parameter in model.named_parameters():
        if is_sharded(parameter) and id(parameter) not in exchanged:
            _check_tensor(name, parameter)
            if parameter.requires_grad:
                raise ModelError(
                    f"parameter {name} is named in join(..., local=[...]), but fully_shard has sharded it among the "
                    f"ranks, so no rank could save it: remove {name} from local"
                )
            rest[name] = parameter.detach()
    return rest


def _check_stored(model: nn.Module) -> None:
    """Reject tensors that cannot be trained, or that `finish` could not write to the model file."""
    for name, value in model.state_dict().items():
        if not isinstance(value, torch.Tensor):
            continue
        if value.is_inference():
            raise ModelError(
                f"{name} was created under torch.inference_mode(), so it can never be trained: create the model "
                "outside torch.inference_mode()"
            )
        if value.is_meta:
            raise ModelError(f"{name} is on device meta, so it has no values: load it to the CPU or an accelerator")
        if why := dtype_problem(value.dtype):
            raise ModelError(f"{name} is {dtype_name(value.dtype)}, which {why}")


def _check_aliases(entries: Sequence[ExchangedTensor]) -> None:
    """Reject tensors that overlap in memory.

    Each would get its own place in the model buffer, and their values would diverge.
    """
    spans = sorted(
        (str(entry.tensor.device), *_span(entry.tensor), entry.spec.name)
        for entry in entries
        if local_part(entry.tensor).numel()
    )
    for (device, _, reach, holder), (next_device, start, _, name) in pairwise(spans):
        if device == next_device and start < reach:  # two devices may use the same addresses
            raise ModelError(
                f"{name} and {holder} are two tensors that share memory, which adpsgd-node does not support: use one "
                "Parameter for both, or clone one of the two tensors"
            )


def _span(tensor: torch.Tensor) -> tuple[int, int]:
    """Return the range of addresses [first, last) that a strided tensor covers."""
    own = local_part(tensor)
    steps = sum((size - 1) * stride for size, stride in zip(own.shape, own.stride(), strict=True))
    return own.data_ptr(), own.data_ptr() + (steps + 1) * own.element_size()


@functools.cache
def dtype_problem(dtype: torch.dtype) -> str:
    """Return why tensors of this dtype cannot be stored in a model file, and what to do; empty if they can.

    The text continues a message that ends in "DTYPE, which ".

    This package writes model files without the safetensors library, but they are read with that library. Its versions
    support different dtypes (float8 from 0.4.2, complex64 from 0.7), so this tries to load a file with one element.
    """
    name = str(dtype).removeprefix("torch.")
    if not storable(name):
        return (
            "a model file cannot store: convert it to another dtype. A buffer that the file does not need can be "
            "registered with persistent=False instead"
        )
    size_bytes = item_bytes(name)
    text = encode_header([StoredEntry("x", name, (1,), size_bytes)], {}) + bytes(size_bytes)
    try:
        if safetensors.torch.load(text)["x"].dtype is dtype:
            return ""
    except (SafetensorError, KeyError, AttributeError):  # versions differ in the error
        pass
    return f"the installed safetensors {version('safetensors')} cannot read: run pip install 'safetensors>=0.7'"
