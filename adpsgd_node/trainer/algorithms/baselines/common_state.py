"""Give all trainers of allreduce the same saved state of the optimizers and of the script's objects.

All nodes apply the same gradient, so their models stay equal only if their optimizers' states are equal too. But the
nodes write their checkpoints at different steps, and a new machine has none. So one trainer sends its state to all.

No pickle is sent: the structure of the state travels as JSON, followed by the bytes of its tensors.
"""

from __future__ import annotations

import json
import math
from typing import Any

import torch

from adpsgd_node.errors import TrainerError, WireError
from adpsgd_node.trainer.algorithms.baselines.world import TrainerGroup
from adpsgd_node.trainer.checkpoint.state import saved_objects

PIECE_BYTES = 16 << 20
"""Bytes that are sent at once, which limits the memory needed on a GPU."""
MAX_STRUCTURE_BYTES = 256 << 20
"""Longest JSON text that describes a state."""
MAX_BYTES_PER_PARAMETER = 64
"""Bytes that the tensors of a state may take for each parameter of the model. Adam takes 8."""
SPARE_BYTES = 1 << 30
"""Bytes that the tensors of a state may take in addition, whatever the size of the model."""

_MALFORMED = (ValueError, TypeError, OverflowError, RecursionError, RuntimeError)
"""The errors that decoding a malformed structure may raise."""


def common_state(world: TrainerGroup, path: str, *, has_own_model: bool, parameters: int) -> dict[str, Any] | None:
    """Return the state that all trainers resume from, in the form of `saved_objects`; None if all start without one.

    Every trainer must call this, before its first step. Raises `TrainerError` if this node's state cannot be sent,
    `WireError` if another node's cannot be read, or what `TrainerGroup.finish` raises.

    path: the file with this node's saved state; empty if it has none.
    has_own_model: whether the run's model comes from this node. The state of such a node belongs to that model, so it
        is preferred.
    parameters: number of elements in the model's parameters, which limits the size of the state.
    """
    room = MAX_BYTES_PER_PARAMETER * parameters + SPARE_BYTES
    state, tensors = saved_objects(path) if path else None, list[torch.Tensor]()
    structure = b"" if state is None else json.dumps(_encode(state, tensors)).encode()
    if len(structure) > MAX_STRUCTURE_BYTES or sum(tensor.nbytes for tensor in tensors) > room:
        raise TrainerError(
            f"the state in {path} is larger than the {room} bytes that allreduce sends to other nodes: remove large "
            "objects from `state`, and move this file away"
        )
    # Each trainer fills only its own row, so the sum tells all trainers who has a state, and all choose the same one.
    offers = torch.zeros(world.size, 2, dtype=torch.int64, device=world.device)  # preference, size of the structure
    if structure:
        offers[world.rank, 0], offers[world.rank, 1] = 1 + has_own_model, len(structure)
    world.finish(world.start_sum(offers))
    preferences, sizes = offers.T.tolist()
    if not any(preferences):
        return None
    source = preferences.index(max(preferences))
    if source == world.rank:
        for tensor in (torch.frombuffer(bytearray(structure), dtype=torch.uint8), *tensors):
            _transfer(world, tensor, sends=True)
        return state
    del state
    tensors.clear()
    if not 0 < sizes[source] <= MAX_STRUCTURE_BYTES:
        raise WireError(f"another node's script announced an optimizer state of {sizes[source]} bytes")
    received = torch.empty(sizes[source], dtype=torch.uint8, device="cpu")
    _transfer(world, received, sends=False)
    decoder = _Decoder(room)
    try:
        common = dict(decoder.decode(json.loads(received.numpy().tobytes())))
    except _MALFORMED as error:
        raise WireError(
            f"another node's script sent an optimizer state that cannot be read ({error}): start all nodes with the "
            "same script and the same version of adpsgd-node"
        ) from None
    for tensor in decoder.tensors:
        _transfer(world, tensor, sends=False)
    return common


def _transfer(world: TrainerGroup, tensor: torch.Tensor, *, sends: bool) -> None:
    """Broadcast a contiguous tensor in place, as a sum to which all trainers but the sender add zeros."""
    flat = tensor.reshape(-1).view(torch.uint8) if tensor.numel() else tensor
    for start in range(0, flat.numel(), PIECE_BYTES):
        part = flat[start : start + PIECE_BYTES]
        piece = part.to(world.device, copy=True) if sends else torch.zeros_like(part, device=world.device)
        world.finish(world.start_sum(piece))
        if not sends:
            part.copy_(piece)


def _encode(value: Any, tensors: list[torch.Tensor]) -> Any:
    """Return a value in a form that JSON can hold, and append its tensors to `tensors`.

    Anything but None, a bool, an int, a float or a string becomes a list that begins with the name of its type.
    """
    match value:
        case None | bool() | int() | float() | str():
            return value
        case torch.Tensor():
            tensors.append(value.detach().to_dense().contiguous())
            return ["tensor", _encode(value.dtype, tensors), list(value.shape)]
        case torch.dtype():
            return ["dtype", str(value).removeprefix("torch.")]
        case bytes():
            return ["bytes", value.hex()]
        case complex():
            return ["complex", value.real, value.imag]
        case dict():
            return ["dict", *([_encode(key, tensors), _encode(entry, tensors)] for key, entry in value.items())]
        case list() | tuple():
            return ["list" if isinstance(value, list) else "tuple", *(_encode(entry, tensors) for entry in value)]
    raise TrainerError(f"a saved optimizer state has a {type(value).__name__}, which cannot be sent to other nodes")


class _Decoder:
    """Rebuilds the value that `_encode` was given, with uninitialized tensors of at most `room` bytes in all."""

    def __init__(self, room: int) -> None:
        self.tensors: list[torch.Tensor] = []
        """The tensors to fill, in the order in which they are sent."""
        self._room = room

    def decode(self, encoded: Any) -> Any:
        """Return the decoded value. Raises one of `_MALFORMED` for input that `_encode` cannot have returned."""
        match encoded:
            case None | bool() | int() | float() | str():
                return encoded
            case ["tensor", dtype, list(shape)] if all(type(side) is int and side >= 0 for side in shape):
                return self._empty(shape, self.decode(dtype))
            case ["dtype", str(name)] if isinstance(vars(torch).get(name), torch.dtype):
                return vars(torch)[name]
            case ["bytes", str(digits)]:
                return bytes.fromhex(digits)
            case ["complex", float(real), float(imaginary)]:
                return complex(real, imaginary)
            case ["dict", *pairs]:
                return {self.decode(key): self.decode(entry) for key, entry in pairs}
            case ["list", *entries]:
                return list(map(self.decode, entries))
            case ["tuple", *entries]:
                return tuple(map(self.decode, entries))
        raise ValueError("it has a value of an unknown type")

    def _empty(self, shape: list[int], dtype: Any) -> torch.Tensor:
        if not isinstance(dtype, torch.dtype):
            raise TypeError("it has a tensor without a dtype")
        self._room -= math.prod(shape) * dtype.itemsize
        if self._room < 0:
            raise ValueError("its tensors are too large for this model")
        self.tensors.append(torch.empty(shape, dtype=dtype, device="cpu"))
        return self.tensors[-1]
