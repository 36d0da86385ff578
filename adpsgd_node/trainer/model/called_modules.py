"""Keep the buffers of the modules that a training calls besides its model, such as a loss with a memory bank."""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch import Tensor, nn

MAX_MODULES = 64
"""Most modules with buffers of their own. A script may create a new one in each step."""


class CalledModules:
    """The other modules of one script. Each is known by its class, and by the order of their first calls."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._modules: dict[str, weakref.ref[nn.Module]] = {}
        self._stored: dict[str, Any] = {}
        """The buffers from a checkpoint of the modules that the script has yet to call."""

    def note(self, module: nn.Module) -> None:
        """Note the first call of a module in a training iteration, and give it the buffers of its checkpoint."""
        if len(self._modules) >= MAX_MODULES or not (buffers := self._buffers_of(module)):
            return
        kind = type(module).__qualname__
        name = f"{kind} {sum(known.rpartition(' ')[0] == kind for known in self._modules)}"
        self._modules[name], stored = weakref.ref(module), self._stored.pop(name, None)
        with torch.inference_mode():  # in which the script may have made its tensors
            for key, value in stored.items() if isinstance(stored, dict) else ():
                if isinstance(value, Tensor) and key in buffers and buffers[key].shape == value.shape:
                    buffers[key].data.copy_(value)

    def capture(self) -> dict[str, Any]:
        """Return the buffers for a checkpoint. They are copied at once, as the next forward pass changes them."""
        modules = ((name, module) for name, known in self._modules.items() if (module := known()) is not None)
        return self._stored | {
            name: {key: buffer.detach().to("cpu", copy=True) for key, buffer in self._buffers_of(module).items()}
            for name, module in modules
        }

    def restore(self, stored: Any) -> None:
        """Take a result of `capture`; anything else is ignored."""
        if isinstance(stored, dict):
            self._stored = dict(list(stored.items())[:MAX_MODULES])

    def _buffers_of(self, module: nn.Module) -> dict[str, Tensor]:
        """Return the buffers that a module's `state_dict` has, and the model has not.

        A part in evaluation mode, such as a teacher, is a constant of the script, which an edit may replace.
        """
        of_model = set(map(id, self._model.modules()))
        parts = ((name, part) for name, part in module.named_modules() if part.training and id(part) not in of_model)
        return {
            f"{name}.{key}": buffer
            for name, part in parts
            for key, buffer in part._buffers.items()
            if type(buffer) is Tensor and not buffer.is_meta and key not in part._non_persistent_buffers_set
        }
