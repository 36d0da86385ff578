"""Distinguish the weights on which the nodes have agreed from others, such as those of a node's own best epoch."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import islice

import torch
from torch import Tensor, nn

from adpsgd_node.trainer.agreement.flat_weights import Counterparts

MAX_OBJECTS = 20_000
"""Most objects of a checkpoint that are searched."""
ELEMENTS = 256
"""About so many elements of a parameter are compared."""


class AgreedWeights:
    """Has samples of a model's first, middle and last trained parameter, from the moment of its creation."""

    def __init__(self, model: nn.Module, frozen: Collection[int] = (), average: Counterparts | None = None) -> None:
        """Take the samples.

        frozen: the `id` of each parameter that is not trained, although it requires a gradient.
        average: the tensors of a moving average, which are sampled in place of the model's.
        """
        named = model.named_parameters()
        trained = [(name, weight) for name, weight in named if weight.requires_grad and id(weight) not in frozen]
        chosen: list[tuple[str, Tensor]] = [*trained[:1], *trained[len(trained) // 2 :][:1], *trained[-1:]]
        if average is not None:
            chosen = [(name, average[id(weight)]) for name, weight in chosen if id(weight) in average]
        self._samples = {f".{name}": (weight.shape, _sample(weight)) for name, weight in chosen if _is_plain(weight)}

    def are_in(self, content: object) -> bool:
        """Return whether a model or a checkpoint is not known to have other values, although these can be compared."""
        return bool(self._samples) and not self.differ_from(content)

    def differ_from(self, content: object) -> bool:
        """Return whether a model or a checkpoint has one of these parameters, but only with other values."""
        tensors = list(_named_tensors(content))
        for name, (shape, agreed) in self._samples.items():
            # Wrappers add to the beginning of a name.
            named = (tensor for key, tensor in tensors if key.endswith(name) or name.endswith(key))
            found = [_sample(tensor) for tensor in named if _is_plain(tensor) and tensor.shape == shape]
            rounded = agreed, agreed.half().float(), agreed.bfloat16().float()
            if found and not any(torch.equal(sample, same) for sample in found for same in rounded):
                return True
        return False


def _named_tensors(content: object) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors in nested modules, dicts and lists, each with a dot and its innermost key."""
    found: list[tuple[object, object]] = [("", content)]
    for key, value in found:  # the list grows meanwhile
        room = MAX_OBJECTS - len(found)
        if isinstance(value, Tensor):
            yield f".{key}", value
        elif isinstance(value, nn.Module):
            found += islice(value.named_parameters(), room)
        elif isinstance(value, dict | list | tuple):
            found += islice(value.items() if isinstance(value, dict) else enumerate(value), room)


def _is_plain(tensor: Tensor) -> bool:
    """Return whether this process can read a tensor's values by itself."""
    is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and not tensor.is_nested
    return is_dense and tensor.is_floating_point() and not tensor.is_meta and tensor.untyped_storage().nbytes() > 0


def _sample(tensor: Tensor) -> Tensor:
    return tensor.detach().flatten()[:: tensor.numel() // ELEMENTS + 1].to("cpu", torch.float32, copy=True)
