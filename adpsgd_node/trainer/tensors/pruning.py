"""Let a script prune its model with `torch.nn.utils.prune` while it trains.

Pruning renames a parameter `weight` to `weight_orig`, and adds a buffer `weight_mask`; `prune.remove` undoes both. The
parameter stays the same object, so the nodes go on averaging it under the name that it had at `join`.

Each node computes its own masks. Those by magnitude differ little, as the nodes' weights do; random ones are drawn
alike on all nodes. A script that restarts or joins late repeats its pruning in the epochs that it skips, but on the
weights of a later time. So it gets the masks that its node has had, or has copied, once it has pruned as far.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn.utils import prune

from adpsgd_node.system.patches import Patch
from adpsgd_node.text import join_names
from adpsgd_node.trainer.reporting.warning import warn

ORIGINAL = "_orig"
MASK = "_mask"

_PLAIN: dict[tuple[type, str], Any] = {}
"""The original methods of torch, by class and name. An earlier node of this process may not have restored them."""


def other_name(name: str) -> str:
    """Return the name that pruning gives a parameter, or the name that `prune.remove` gives a pruned one."""
    return name.removesuffix(ORIGINAL) if name.endswith(ORIGINAL) else name + ORIGINAL


def is_mask(module: nn.Module, slot: str) -> bool:
    """Return whether a module's buffer with this name is the mask of a pruned parameter."""
    return slot.endswith(MASK) and slot.removesuffix(MASK) + ORIGINAL in module._parameters


def masks_of(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the masks of a model's pruned parameters, by their names in `state_dict`."""
    return {
        f"{path}.{slot}" if path else slot: buffer
        for path, module in model.named_modules()
        if module._buffers
        for slot, buffer in module._buffers.items()
        if buffer is not None and is_mask(module, slot)
    }


class Pruning:
    """Follows the pruning of one model. Create it before the model is replaced by the run's model."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._initial = {name: mask.to("cpu", torch.bool) for name, mask in masks_of(model).items()}
        """The masks that the script has made before `join`; after `rewind`, those with which it begins."""
        self.expected: dict[str, torch.Tensor] = {}
        """The masks of the run, which the script gets once it has pruned as far."""
        self._replaced: list[tuple[type, str, Any]] = []
        """Class, name and original of each method of torch that is replaced."""
        self._draws = 0

    def has_changed_names(self) -> bool:
        """Return whether other parameters are pruned than at `join`."""
        return masks_of(self._model).keys() != self._initial.keys()

    def expect(self, name: str, mask: torch.Tensor) -> None:
        """Note a mask that this node had before its restart, and that the script has not made yet."""
        self.expected[name] = mask.to("cpu", torch.bool)

    def rewind(self) -> None:
        """Go back to the script's own masks if those of the run prune more, as the script will repeat that pruning."""
        masks = masks_of(self._model)
        of_run = {name: masks[name].to("cpu", torch.bool) for name in self._initial}
        if _kept(of_run) >= _kept(self._initial):
            self._initial = of_run
            return
        self.expected |= of_run
        for name, mask in self._initial.items():
            masks[name].copy_(mask)

    def start(self, run: str, skipping: Callable[[], bool]) -> None:
        """Adapt torch's pruning to the run, until `stop`.

        skipping: returns whether the script is in an epoch that the run has trained already.
        """

        def remove(plain: Callable[..., None], method: Any, module: nn.Module) -> None:
            parameter = module._parameters[method._tensor_name + ORIGINAL]
            assert parameter is not None, "a pruned module has it"
            values = parameter.data
            plain(method, module)
            if skipping():  # the run has set these weights to 0 long ago, and has trained them since
                parameter.data = values

        def draw(plain: Callable[..., torch.Tensor], method: Any, t: torch.Tensor, default_mask: torch.Tensor) -> Any:
            self._draws += 1
            with torch.random.fork_rng(devices=[]):  # on the CPU, as the nodes may have different devices
                torch.default_generator.manual_seed(zlib.crc32(f"{run}/{self._draws}".encode()))
                return plain(method, t.cpu(), default_mask.cpu()).to(t.device)

        for kind, name, adapted in (
            (prune.BasePruningMethod, "remove", remove),
            (prune.RandomUnstructured, "compute_mask", draw),
            (prune.RandomStructured, "compute_mask", draw),
        ):
            self._replaced.append((kind, name, vars(kind)[name]))
            plain = _PLAIN.setdefault((kind, name), vars(kind)[name])
            Patch.PRUNING.put(kind, name, functools.partialmethod(functools.partial(adapted, plain)))

    def stop(self) -> None:
        """Restore torch's methods; may be called again."""
        for kind, name, plain in self._replaced:
            Patch.PRUNING.put(kind, name, plain)
        self._replaced = []

    def before_step(self, *, no_op: bool) -> None:
        """Give the script the run's masks if it has pruned as far, or if its first real step begins with less."""
        own = masks_of(self._model)
        own = {name: own[name] for name, mask in self.expected.items() if name in own and own[name].shape == mask.shape}
        # Global pruning moves the zeros between tensors, so only their sum shows how far the script is.
        behind = _kept(own) - _kept({name: self.expected[name] for name in own})
        if behind == 0 or (behind > 0 and not no_op):
            for name, mask in own.items():
                mask.data.copy_(self.expected.pop(name))
        if not no_op:
            self.expected = {}

    def warn_of_own_masks(self) -> None:
        """Warn of the masks that this node has computed for itself."""
        masks = masks_of(self._model)
        own = [
            name
            for name, mask in masks.items()
            if name not in self._initial or not torch.equal(self._initial[name], mask.to("cpu", torch.bool))
        ]
        if own:
            warn(
                f"the nodes' final models have the same weights, but may differ in {join_names(own)}: each node has "
                "computed its own masks for pruning. Use the model file of any one node"
            )


def _kept(masks: dict[str, torch.Tensor]) -> int:
    """Return the number of elements that these masks do not prune."""
    return sum(int(mask.count_nonzero()) for mask in masks.values())
