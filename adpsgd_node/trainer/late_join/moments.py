"""Write the second moments of Adam for a node that has joined late, and load those of another node.

The moments travel in a safetensors file, as bfloat16, with the step that each has been averaged over. The first moments
stay behind, as Adam learns them within a few steps. `late_start.py` says why a late node needs the second ones.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from torch.optim import Optimizer

from adpsgd_node.checkpoint.extra_files import OWN_MOMENTS_FILE
from adpsgd_node.checkpoint.model_file import FLOATS, StoredEntry
from adpsgd_node.checkpoint.models.model_draft import write_tensors
from adpsgd_node.errors import TrainerError
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.system.utf8 import utf8_path
from adpsgd_node.trainer.checkpoint import moments_size
from adpsgd_node.trainer.device.reader import TensorReader
from adpsgd_node.trainer.model.frozen_saver import entries_of

MOMENT, STEP = "exp_avg_sq", "step"
MAX_STEP = 2.0**31
"""Largest step that is taken from a peer."""


def has_moments(optimizer: Optimizer) -> bool:
    """Return whether an optimizer is torch's Adam or AdamW. Others give their state other names or other meanings."""
    return isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW)


def _states(optimizers: Sequence[Optimizer]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each parameter's state that has a second moment, under a name that is the same on all nodes."""
    for number, optimizer in enumerate(optimizers):
        groups = optimizer.param_groups if has_moments(optimizer) else []
        for place, parameter in enumerate(one for group in groups for one in group["params"]):
            state = optimizer.state.get(parameter, {})
            # A subclass of `Tensor`, such as the shard of a sharded model, lacks some of the values.
            if all(type(state.get(key)) is torch.Tensor for key in (MOMENT, STEP)):
                yield f"{number}.{place}", state


class MomentsSaver:
    """Writes this node's second moments when the daemon asks for them, in a thread, while the script trains on."""

    def __init__(self, folder: Path, header: Header, optimizers: Sequence[Optimizer], reader: TensorReader) -> None:
        """`folder` is where the daemon takes the file from."""
        self._path, self._header, self._optimizers, self._reader = folder / OWN_MOMENTS_FILE, header, optimizers, reader
        self._served = header.moments_saved
        """The last `save_moments` request for which a thread was started."""

    def save(self) -> None:
        """Start to write the file for the daemon's request, unless that has begun. Call this after a step."""
        if (number := self._header.save_moments) <= self._served:
            return
        self._served = number
        tensors = {f"{name}.{key}": state[key] for name, state in _states(self._optimizers) for key in (MOMENT, STEP)}
        threading.Thread(target=self._write, args=(number, tensors), name="adpsgd-node moments").start()

    def _write(self, number: int, tensors: dict[str, torch.Tensor]) -> None:
        rounded = [name.endswith(MOMENT) and tensor.dtype is torch.float32 for name, tensor in tensors.items()]
        entries = [
            StoredEntry(entry.name, "bfloat16", entry.shape, entry.size_bytes // 2) if is_rounded else entry
            for entry, is_rounded in zip(entries_of(tensors), rounded, strict=True)
        ]
        parts = (
            np.frombuffer(part, np.float32).astype(ml_dtypes.bfloat16).view(np.uint8).data if rounded[index] else part
            for index, part in self._reader.read(list(tensors.values()))
        )
        sizes = {f"size.{number}": str(moments_size.of(one)) for number, one in enumerate(self._optimizers)}
        try:
            # Without the file, the daemon asks again. torch reports errors of a device as RuntimeError.
            with contextlib.suppress(TrainerError, RuntimeError, MemoryError):
                write_tensors(self._path, entries, parts, {"batch": str(self._header.own_step_size.batch), **sizes})
        finally:
            self._header.moments_saved = number


def load_moments(path: Path, optimizers: Sequence[Optimizer], batch: int) -> None:
    """Load a peer's second moments, and delete the file. Skip tensors with a wrong shape or invalid values.

    batch: the samples in this node's step; 0 if they are not known. The moments of another batch have another size.
    """
    with contextlib.suppress(OSError, SafetensorError), utf8_path(path) as opened, safe_open(opened, "pt") as file:
        slices = {name: file.get_slice(name) for name in file.keys()}  # noqa: SIM118 - the file is not a dict
        shapes = {name: tuple(one.get_shape()) for name, one in slices.items() if one.get_dtype() in FLOATS}
        metadata, taken = file.metadata() or {}, set[str]()
        fits = not batch or metadata.get("batch") in ("0", str(batch))
        for name, state in _states(optimizers) if fits else ():
            if all(shapes.get(f"{name}.{key}") == state[key].shape for key in (MOMENT, STEP)):
                moment, step = file.get_tensor(f"{name}.{MOMENT}"), float(file.get_tensor(f"{name}.{STEP}"))
                if _take(state, moment, step):
                    taken.add(name.partition(".")[0])
        for number in taken:
            moments_size.loaded(optimizers[int(number)], metadata.get(f"size.{number}"))
    with contextlib.suppress(OSError):
        path.unlink()


def _take(state: dict[str, Any], moment: torch.Tensor, step: float) -> bool:
    """Put a peer's second moment of one parameter into its state; return False unless it is sound and older."""
    own = state[MOMENT]
    if state[STEP] < step <= MAX_STEP and bool(((moment >= 0) & moment.to(own.dtype).isfinite()).all()):
        # A weight that has had no gradient on the peer has a second moment of 0 there. Adam would divide this node's
        # own first moment by that, and make a huge step.
        torch.maximum(own, moment.to(own), out=own)
        state[STEP].fill_(step)
        return True
    return False
