"""Sample frozen tensors so that `core.joining.precision` can compare them, and load values that have another dtype."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from adpsgd_node.core.tensor import FLOAT_DTYPES, MAX_SAMPLE_BYTES, QUANT_STATE, SampleKind, TensorSample
from adpsgd_node.errors import ModelError
from adpsgd_node.trainer.device.reader import host_parts
from adpsgd_node.trainer.model.host_bytes import host_bytes
from adpsgd_node.trainer.tensors.inventory import dtype_name

MIN_DISTINCT = 16
"""Fewest different values from which their precision is guessed. Ones and zeros fit every dtype."""


def take_samples(tensors: Iterable[tuple[str, torch.Tensor]], parts: Mapping[str, str]) -> list[TensorSample]:
    """Return a sample of each named tensor. Call it in the training thread.

    parts: as `StateTensors.parts`.
    """
    samples, chosen = [], {}
    settings: dict[str, dict[str, Any]] = {}
    for name, tensor in tensors:
        kind, shape = kind_of(name, tensor, parts), tuple(tensor.shape)
        if QUANT_STATE in name:
            settings[name.partition(QUANT_STATE)[0]] = _settings(tensor)
        elif kind is SampleKind.CODES:  # bitsandbytes can store them in any dtype
            shape = (tensor.nbytes,)
            chosen[name] = _choose(tensor.contiguous().reshape(-1).view(torch.uint8), MAX_SAMPLE_BYTES)
        elif kind is not SampleKind.EXACT:
            chosen[name] = _choose(tensor, MAX_SAMPLE_BYTES // 4)
        samples.append(TensorSample(name, dtype_name(tensor.dtype), shape, kind, parts.get(name, "")))
    values = host_bytes(chosen)
    return [_filled(sample, values.get(sample.name, b""), settings) for sample in samples]


def kind_of(name: str, tensor: torch.Tensor, parts: Mapping[str, str]) -> SampleKind:
    """Return how rounding the weights affects this tensor."""
    is_float = dtype_name(tensor.dtype) in FLOAT_DTYPES
    if name not in parts:
        return SampleKind.VALUES if is_float else SampleKind.EXACT
    if name.endswith("quant_map"):  # a constant table
        return SampleKind.EXACT
    is_scale = QUANT_STATE in name or (is_float and not name.endswith(("weight", "qdata")))
    return SampleKind.SCALES if is_scale else SampleKind.CODES


def _choose(tensor: torch.Tensor, count: int) -> torch.Tensor:
    """Return a copy of at most `count` elements.

    The step is odd, so that they are from different columns. The last element is among them, as scripts append rows to
    a pretrained embedding.
    """
    step = -(-tensor.numel() // count) | 1
    return tensor.reshape(-1)[(tensor.numel() - 1) % step :: step].clone()


def _filled(sample: TensorSample, data: bytes, settings: Mapping[str, Mapping[str, Any]]) -> TensorSample:
    """Return a sample with its values.

    data: the bytes of the chosen elements.
    settings: those of each 4-bit weight of bitsandbytes, by the weight's name.
    """
    weight, _, part = sample.name.rpartition(".")
    if QUANT_STATE in sample.name:  # the length of its text depends on the dtype and the offset
        own = settings[sample.name.partition(QUANT_STATE)[0]]
        offset = torch.tensor([own.get("nested_offset", 0.0)], dtype=torch.float32, device="cpu")
        return replace(sample, shape=(), rounded=str(own.get("dtype", "")), values=offset.numpy().tobytes())
    # With double quantization, `absmax` has the differences from the mean scale. These and zero points lie around 0,
    # where a small error of the weights is a large relative one.
    is_difference = part == "absmax" and sample.kind is SampleKind.CODES
    if not data or is_difference or (sample.kind is SampleKind.SCALES and "zero" in part):
        return sample
    if sample.kind is SampleKind.CODES:
        return replace(sample, values=data)
    values = torch.frombuffer(bytearray(data), dtype=getattr(torch, sample.dtype)).float()
    if part == "nested_absmax":  # the largest of these differences: with the mean, it has the size of a scale
        values = values + settings.get(weight, {}).get("nested_offset", 0.0)
    elif sample.dtype == "float32":
        sample = replace(sample, rounded=_rounded_to(values) or sample.rounded)
    return replace(sample, values=values.numpy().tobytes())


def _rounded_to(values: torch.Tensor) -> str:
    """Return the 16-bit dtype from which float32 values were cast, as PEFT does for a quantized model; else empty."""
    if len(torch.unique(values)) < MIN_DISTINCT:
        return ""
    fitting = (dtype for dtype in (torch.bfloat16, torch.float16) if torch.equal(values.to(dtype).float(), values))
    return next(map(dtype_name, fitting), "")


def _settings(tensor: torch.Tensor) -> dict[str, Any]:
    """Return the settings of a 4-bit weight from the JSON in this tensor; none if it has something else."""
    try:
        settings = dict(json.loads(b"".join(host_parts(tensor))))
        if "nested_offset" in settings:
            settings["nested_offset"] = float(settings["nested_offset"])
    except (ValueError, TypeError, OverflowError, RecursionError):
        return {}
    return settings


def load_value(model: nn.Module, name: str, current: torch.Tensor, value: torch.Tensor) -> bool:
    """Copy a stored value into a model's tensor, in that tensor's dtype; return whether it had another value.

    The caller has checked that the two fit. Raises `ModelError` if the value is too large for the dtype.
    """
    if QUANT_STATE in name:  # `current` is only a copy, and the offset is all in it that depends on the weights
        offset = _settings(value).get("nested_offset")
        if offset is None or _settings(current).get("nested_offset", offset) == offset:
            return False
        model.get_parameter(name.partition(QUANT_STATE)[0]).quant_state.offset.fill_(offset)  # type: ignore[attr-defined]
        return True
    if not value.numel():
        return False
    converted = value.to(current.dtype)
    if converted is not value and not torch.equal(converted.isinf(), value.isinf()):
        raise ModelError(
            f"{name} is {dtype_name(value.dtype)} in the run, and has values that are too large for "
            f"{dtype_name(current.dtype)}, its dtype in this script: load the model in bfloat16 or float32"
        )
    pairs = zip(host_parts(converted), host_parts(current), strict=True)
    differs = any(bytes(stored) != bytes(own) for stored, own in pairs)
    current.copy_(converted)
    return differs
