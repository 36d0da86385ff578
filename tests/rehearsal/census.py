"""Count what adpsgd-node adds in a script's process: operators of torch, waits, `state_dict()` and host memory.

A call is ours if, from the call outward, the stack reaches adpsgd-node before it reaches the script's own work. So what
a library does on our behalf counts, and a backward pass that we only wrap does not.

For a model on a device, only operators that touch the device count. For a model on the CPU, all do, and a wait is what
would be one on a device. Host memory is the sum of all new tensors on the CPU, and of `numpy.empty` and `numpy.zeros`.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import adpsgd_node
from rehearsal.counts import COPIES, HOST_BYTES, KERNELS, OTHER_THREADS, STATE_DICTS, WAITS, key

PRODUCT = os.path.dirname(adpsgd_node.__file__) + os.sep
SCRIPTS_FILES = (
    "rehearsal/fine_tune.py",
    "accelerate/data_loader.py",
    "torch/autograd/__init__.py",
    "torch/utils/data/dataloader.py",
    "transformers/trainer.py",
)
SCRIPTS_FUNCTIONS = ("Module._call_impl", "Optimizer.profile_hook_step.<locals>.wrapper")

READING = ("_local_scalar_dense", "equal", "allclose", "nonzero", "masked_select")
"""Operators whose result, or its shape, the host needs at once."""
COPYING = ("copy_", "_to_copy", "clone")
ALLOCATING = ("empty", "empty_like", "empty_strided", "new_empty")
ALIASING = ("set_", "_unsafe_view", "record_stream", "is_pinned")
"""Operators that compute nothing, although torch does not list them as views."""
SYNCHRONIZING = ("synchronize", "_cuda_synchronize", "_accelerator_synchronizeDevice")
"""Functions in C, of events, streams and devices."""


class Census:
    """The counts of one process. Calls of `state_dict()` and other threads are always watched."""

    def __init__(self) -> None:
        self.on_device = False
        """Whether the model is on a device."""
        self._counts = Counter[str]()
        self._lock = threading.Lock()
        self._thread = threading.local()

    def install(self) -> None:
        """Patch torch, numpy and threads."""
        torch.nn.Module.state_dict = self._counting_outermost(torch.nn.Module.state_dict)
        np.empty, np.zeros = self._counting_bytes(np.empty), self._counting_bytes(np.zeros)
        start = threading.Thread.start

        def start_watched(thread: threading.Thread) -> None:
            if _our_place() is not None:
                thread.run = self.watching()(thread.run)
            start(thread)

        threading.Thread.start = start_watched

    def take(self) -> Counter[str]:
        """Return the counts since the last call."""
        with self._lock:
            counts, self._counts = self._counts, Counter()
        return counts

    def add(self, kind: str, place: str, count: int = 1) -> None:
        is_other = threading.current_thread() is not threading.main_thread()
        with self._lock:
            self._counts[key(kind, place)] += count
            if is_other and (kind == STATE_DICTS or (self.on_device and kind != HOST_BYTES)):
                self._counts[key(OTHER_THREADS, place)] += count

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Count the operators and waits of this thread, which makes it several times slower."""
        with _Operators(self):
            sys.setprofile(self._on_call)
            try:
                yield
            finally:
                sys.setprofile(None)

    def _on_call(self, _frame: FrameType, event: str, function: Any) -> None:
        # The methods of `torch.Event` and `torch.Stream` are no operators, and cannot be patched.
        if event == "c_call" and function.__name__ in SYNCHRONIZING and (place := _our_place()):
            self.add(WAITS, place)

    def _counting_outermost(self, state_dict: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(state_dict)
        def counted(*given: Any, **named: Any) -> Any:
            if getattr(self._thread, "inside", False):  # the method calls itself for each submodule
                return state_dict(*given, **named)
            if place := _our_place():
                self.add(STATE_DICTS, place)
            self._thread.inside = True
            try:
                return state_dict(*given, **named)
            finally:
                self._thread.inside = False

        return counted

    def _counting_bytes(self, allocate: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(allocate)
        def counted(*given: Any, **named: Any) -> Any:
            array = allocate(*given, **named)
            if place := _our_place():
                self.add(HOST_BYTES, place, array.nbytes)
            return array

        return counted


class _Operators(TorchDispatchMode):
    def __init__(self, census: Census) -> None:
        super().__init__()
        self._census = census

    def __torch_dispatch__(self, operator: Any, types: Any, given: Any = (), named: Any = None) -> Any:
        if any(one.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__ for one in types):
            return NotImplemented  # a quantized tensor comes back with the operators on its inner tensors
        result = operator(*given, **(named or {}))
        name = operator.overloadpacket.__name__
        if not (operator.is_view or name in ALIASING) and (place := _our_place()):
            self._count(operator, name, given, named or {}, result, place)
        return result

    def _count(self, operator: Any, name: str, given: Any, named: Any, result: Any, place: str) -> None:
        census, tensors = self._census, _tensors(*given, result)
        if not operator._schema.is_mutable and (size := sum(one.nbytes for one in _tensors(result) if one.is_cpu)):
            census.add(HOST_BYTES, place, size)
        on_host = {one.is_cpu for one in tensors}
        if name in ALLOCATING or (census.on_device and False not in on_host):
            return
        if name in READING:
            census.add(WAITS, place)
        elif name in COPYING:
            census.add(COPIES, place)
            if len(on_host) == 2 and not (named.get("non_blocking") or given[2:] == (True,)):
                census.add(WAITS, place)
        else:
            # An operator on lists is one kernel, unless mixed dtypes send it down torch's slow path.
            is_mixed = len({one.dtype for one in tensors}) > 1
            is_slow = name.startswith("_foreach") and name != "_foreach_copy_" and is_mixed
            census.add(KERNELS, place, len(given[0]) if is_slow else 1)


def _tensors(*values: Any) -> list[torch.Tensor]:
    flat = (one for value in values for one in (value if isinstance(value, list | tuple) else [value]))
    return [one for one in flat if isinstance(one, torch.Tensor)]


def _our_place() -> str | None:
    """Return the file and function of adpsgd-node that has caused the present call; None if the script has."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if (place := _place_of(frame.f_code)) is not None:
            return place or None
        frame = frame.f_back
    return None


@functools.cache
def _place_of(code: CodeType) -> str | None:
    """Return a place in adpsgd-node, an empty text for the script's own work, or None for other code."""
    if code.co_filename.startswith(PRODUCT):
        return f"{code.co_filename.removeprefix(PRODUCT)}:{code.co_qualname}"
    return "" if code.co_filename.endswith(SCRIPTS_FILES) or code.co_qualname in SCRIPTS_FUNCTIONS else None
