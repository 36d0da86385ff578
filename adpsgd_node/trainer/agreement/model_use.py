"""Notice whether a script uses its model between two training passes, as to validate or save it.

A hook on the model would be pickled with the model, and would reach torch.compile and TorchScript. So Python's profile
function watches the calls between two passes instead, until it has seen the first use. What cannot be watched counts as
a use.
"""

from __future__ import annotations

import sys
import threading
from types import FrameType

import torch
from torch import nn

UNUSED_EPOCHS = 10
"""Epochs without a use after which a script is taken to have none. Scripts also validate in every tenth epoch."""
MAX_EVENTS = 200_000
"""Most calls and returns that are watched between two passes, as watching makes them slower."""

_USES = frozenset(
    getattr(function, "__wrapped__", function).__code__
    for function in (nn.Module._call_impl, nn.Module.eval, nn.Module.state_dict, nn.Module.__setstate__)
)
"""The code of a forward pass, of its preparation, of a checkpoint, and of a deep copy."""
_FILES_THAT_USE = frozenset({torch.serialization.__file__})
"""`torch.save` is known by its file, as the node and the script may have replaced the function."""


class ModelUse:
    """Watches the thread that creates it."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()
        self._is_seen = False
        self._epochs = self._events = 0
        self._is_ruled_out = False

    @property
    def is_possible(self) -> bool:
        """Whether the script may use its model after the present pass."""
        return self._is_seen or (self._epochs < UNUSED_EPOCHS and not self._is_ruled_out)

    def declare(self, *, is_used: bool) -> None:
        """Take the word of a Trainer, whose settings say whether it evaluates or saves at the end of an epoch."""
        self._is_seen, self._is_ruled_out = is_used, not is_used

    def watch(self) -> None:
        """Begin to watch, as a training pass has ended."""
        if self._is_seen or self._is_ruled_out:
            return
        self._epochs, self._events = self._epochs + 1, 0
        if sys.getprofile() not in (None, self._on_event) or threading.get_ident() != self._thread:
            self._is_seen = True
        else:
            sys.setprofile(self._on_event)

    def stop(self) -> None:
        """Stop watching, as the next training pass begins, or the node detaches."""
        if sys.getprofile() == self._on_event:
            sys.setprofile(None)

    def _on_event(self, frame: FrameType, event: str, _: object) -> None:
        self._events += 1
        code = frame.f_code
        is_use = event == "call" and (code in _USES or code.co_filename in _FILES_THAT_USE)
        # The compiler must not get to trace this function.
        if is_use or self._events > MAX_EVENTS or "/torch/_dynamo/eval_frame" in code.co_filename:
            self._is_seen = True
            sys.setprofile(None)
