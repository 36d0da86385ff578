"""Read a file with the trainer's state by `torch.load(weights_only=True)`, which runs no code from the file.

Releases up to 0.3.0 pickled numpy scalars in an optimizer's state, such as a learning rate computed by `numpy.cos`.
torch refuses such a file, so the few functions that rebuild these scalars are allowed while it is read.
"""

from __future__ import annotations

import codecs
import pickle
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import serialization

_SCALAR_MODULES = ("numpy.core.multiarray", "numpy._core.multiarray")
"""Where pickles of numpy 1 and of numpy 2 name the function `scalar`."""
_SCALAR_CODES = "?bhilqBHILQefdFDSU"
"""numpy's codes of the types of numbers and texts. Python objects are not among them."""


def read_state(path: str, *, mmap: bool = False) -> Any:
    """Return the content of the file, with its tensors on the CPU. Raises what `torch.load` raises.

    mmap: read each tensor only when it is used.
    """
    # torch pickles bytes and complex numbers as calls, which not all of its versions allow.
    allowed: list[Any] = [bytes, complex, codecs.encode, np.dtype, *map(_scalar_reader, _SCALAR_MODULES)]
    allowed += {type(np.dtype(code)) for code in _SCALAR_CODES}
    # `safe_globals` is missing in torch 2.4, and would also remove the entries that the script has allowed itself.
    of_script = list(serialization.get_safe_globals())
    serialization.add_safe_globals(allowed)
    try:
        return torch.load(path, map_location="cpu", weights_only=True, mmap=mmap)
    finally:
        serialization.clear_safe_globals()
        serialization.add_safe_globals(of_script)


def _scalar_reader(module: str) -> Callable[[Any, Any], Any]:
    """Return a function that torch takes for `scalar` of this numpy module, and that returns a plain Python value."""

    def scalar(dtype: Any, data: Any = b"") -> Any:
        if not isinstance(dtype, np.dtype) or dtype.char not in _SCALAR_CODES:
            raise pickle.UnpicklingError("the file has a numpy value that is neither a number nor a text")
        if not dtype.itemsize:
            return "" if dtype.kind == "U" else b""
        return np.frombuffer(data, np.dtype(dtype.str))[0].item()

    scalar.__module__, scalar.__qualname__ = module, "scalar"
    return scalar
