"""Compute over whole models: in compiled C if the installation had a compiler, and else in numpy.

Each exchange compares two models and computes deltas, which the trainer then applies. This work goes through all
parameters, so each operation is written to pass over the memory as few times as possible.

- `kernels.py` defines the interface `Kernels`. Callers use the object `kernels` of this package, which is the fastest
  implementation available.
- `by_numpy.py` implements the interface in numpy. It is the fallback, and the reference for the C code's results.
- `compiled.py` wraps `fused.c`, which fuses the steps of each operation and uses the processor's vector instructions.
- `sketch.py` is separate: it estimates the distance of two models from small summaries, without sending the models.

For finite values, both implementations give the same results bit for bit, except that they add sums of squares in
another order. So two nodes compute exactly opposite deltas, even if only one of them had a compiler.
"""

from __future__ import annotations

import sys

from adpsgd_node.kernels.by_numpy import NumpyKernels
from adpsgd_node.kernels.kernels import Kernels

__all__ = ["Kernels", "available", "kernels"]


def available() -> list[Kernels]:
    """Return the implementations that this installation has, the fastest first."""
    found: list[Kernels] = [NumpyKernels()]
    if sys.byteorder == "little":  # the C code reads received data in place, and that is little-endian
        try:
            from adpsgd_node.kernels.compiled import CompiledKernels
        except ImportError:  # installed without a compiler
            return found
        found.insert(0, CompiledKernels())
    return found


kernels = available()[0]
"""The implementation that this process uses."""
