"""Put tensors that `fully_shard` has sharded among the ranks together again, through a file that all ranks write.

Each rank writes its rows of a tensor at their place in the file, which is then mapped as whole tensors (`Parts`). These
take no memory beyond the system's file cache. They have two uses:

- Optimizer state (`ShardedStateSaver`, `save_part`). Rank 0 saves the whole tensors, so the trainer's part of a
  checkpoint is the same file as for a model that is not sharded, and any number of ranks can read it.
- Frozen parameters (`FrozenRows`), which the daemon compares between nodes, and saves. The mapped tensor takes the
  place of a sharded parameter wherever the whole parameter is needed.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch

from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors
from adpsgd_node.model_buffer.header import TrainerState
from adpsgd_node.trainer.checkpoint.state import capture, take_sharded_state
from adpsgd_node.trainer.checkpoint.state_saver import COPY_ERRORS, StateSaver
from adpsgd_node.trainer.device.reader import host_parts
from adpsgd_node.trainer.tensors.inventory import Inventory
from adpsgd_node.trainer.tensors.sharded import local_part, own_elements, own_rows

ALIGNMENT = 64
"""Each tensor begins at a multiple of this many bytes."""
PARTS_FILE = "parts-{}"
"""Name of the file, given the number of the daemon's request to save the state, or `NUMBER`."""
PARTS_LIMIT_S = 600.0
"""Longest time that rank 0 waits until all others have written their parts."""
POLL_S = 0.05

NUMBER = 0
"""Number of the file with the frozen parameters. The numbers of files with optimizer state begin at 1."""


class Parts:
    """Sharded tensors in a file that all ranks write.

    Each rank computes the offsets by itself, so all ranks must `take` the same tensors in the same order.
    """

    def __init__(self, folder: Path, number: int, *, create: bool = True) -> None:
        """Open the file with this number, and create it if it is missing and `create` is set. Raises `OSError`."""
        self._path = folder / PARTS_FILE.format(number)
        self._fd = os.open(self._path, os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0), 0o600)
        self._end = 0
        self._taken: list[tuple[torch.Tensor, torch.Size, int]] = []
        """For each tensor that was taken: the empty tensor that stands for it, its shape, and its offset in the file.
        """

    def take(self, tensor: torch.Tensor) -> torch.Tensor:
        """Write this rank's rows of a tensor to the file. Raises `OSError`.

        Returns an empty tensor, which `load` turns into the whole tensor.
        """
        at = self._end + own_elements(tensor)[0] * tensor.itemsize
        for part in host_parts(local_part(tensor)):
            while part:  # a disk that is almost full takes less than all of it
                written = os.pwrite(self._fd, part, at)
                at, part = at + written, part[written:]
        whole = torch.empty(0, dtype=tensor.dtype, device="cpu")
        self._taken.append((whole, tensor.shape, self._end))
        self._end += -(-tensor.numel() * tensor.itemsize // ALIGNMENT) * ALIGNMENT
        return whole

    def load(self) -> None:
        """Make the tensors that `take` has returned views of the mapped file, once all ranks have written it."""
        os.ftruncate(self._fd, max(1, self._end))
        memory = mmap.mmap(self._fd, 0)
        for whole, shape, at in self._taken:
            if not shape.numel():  # `frombuffer` refuses a count of 0
                whole.resize_(shape)
                continue
            stored = torch.frombuffer(memory, dtype=whole.dtype, count=shape.numel(), offset=at).view(shape)
            whole.set_(stored.untyped_storage(), 0, shape, stored.stride())

    @property
    def failed(self) -> bool:
        """Whether a rank could not write its part, and has removed the file."""
        return not self._path.exists()

    def close(self, *, remove: bool = False) -> None:
        """Close the file, and delete it if `remove` is set."""
        os.close(self._fd)
        if remove:
            self._path.unlink(missing_ok=True)


def save_part(optimizers: Sequence[torch.optim.Optimizer], folder: Path, number: int) -> None:
    """Write this rank's part of the optimizer state for request `number`, to the file that rank 0 has created.

    Only ranks other than 0 call this. If writing fails, the file is removed, and rank 0 reports that there is no state.
    """
    try:
        parts = Parts(folder, number, create=False)
        try:
            take_sharded_state(optimizers, parts.take)
        finally:
            parts.close()
    except COPY_ERRORS:
        with contextlib.suppress(OSError):
            (folder / PARTS_FILE.format(number)).unlink(missing_ok=True)


class ShardedStateSaver(StateSaver):
    """The `StateSaver` of rank 0 for a sharded model. It saves only at a step at which all ranks write their parts."""

    _parts: Parts | None = None
    _all_have_written: Callable[[], bool] = staticmethod(lambda: True)
    _together = False
    """Whether the state is being captured by `save_together`, so that the other ranks save their parts, too."""

    def save_together(self, all_have_written: Callable[[], bool]) -> int:
        """Begin to save the state if the daemon has asked for it; return the request's number, or 0 if none is begun.

        The other ranks must call `save_part` at the same step.

        all_have_written: returns whether they have done so.
        """
        number = self._header.save_state
        if number <= self._served or self._folder is None or (self._writing is not None and self._writing.is_alive()):
            return 0
        self._all_have_written = all_have_written
        self._together = True
        self._save(number)
        self._together = False
        return number

    def save_if_requested(self, *, is_urgent: bool = False) -> None:
        """Do nothing while the ranks make steps; afterwards, report that there is no state."""
        del is_urgent
        if self._header.trainer_state is not TrainerState.STEPPING and self._header.save_state > self._served:
            self._save(self._header.save_state)

    def _capture_state(self, late: list[torch.Tensor], *, lent: bool) -> dict[str, Any]:
        if self._together and self._folder is not None:
            self._parts = Parts(self._folder, self._served)
        take = None if self._parts is None else self._parts.take
        return capture(
            self._optimizers,
            self._user,
            self._frozen,
            late,
            lent=lent,
            take_sharded=take,
            averages=self._averages,
            called=self._called,
        )

    def _write(
        self,
        folder: Path,
        number: int,
        state: dict[str, Any] | str,
        frozen: FrozenTensors | None,
        late: Sequence[torch.Tensor],
    ) -> None:
        parts, self._parts = self._parts, None
        until = time.monotonic() + PARTS_LIMIT_S
        while parts is not None and not self._all_have_written():
            if time.monotonic() > until:
                state = f"another rank has not written its part of the optimizer state within {PARTS_LIMIT_S:g} s"
                break
            time.sleep(POLL_S)  # the ranks share only memory, which cannot wake this thread
        if parts is not None and not isinstance(state, str):
            try:
                if parts.failed:
                    state = f"another rank could not write its part of the optimizer state to {folder}"
                else:
                    parts.load()
            except OSError as error:
                state = f"the optimizer state of all ranks could not be read from {folder}: {error}"
        try:
            super()._write(folder, number, state, frozen, late)
        finally:
            if parts is not None:
                parts.close(remove=True)


class FrozenRows:
    """The sharded parameters of a model that nodes do not exchange, put together from the rows of all ranks.

    Every rank must have created its `FrozenRows` before any rank calls `whole`.
    """

    def __init__(self, inventory: Inventory, folder: str) -> None:
        """Write this rank's rows to a file in `folder`, where the trainer of this node writes its files."""
        self._tensors = inventory.sharded_rest
        self._parts = Parts(Path(folder), NUMBER) if self._tensors else None
        self._whole: dict[str, torch.Tensor] = {}
        if self._parts is not None:
            self._whole = {name: self._parts.take(tensor) for name, tensor in self._tensors.items()}

    def whole(self) -> dict[str, torch.Tensor]:
        """Return the parameters with the rows of all ranks, by name."""
        if self._parts is not None:
            self._parts.load()
        return self._whole

    def take_back(self, *, remove: bool = False) -> None:
        """Load this rank's rows back into its parameters, and close the file; delete it if `remove` is set.

        The rows in the file may have been replaced by the run's values meanwhile.
        """
        for name, tensor in self._tensors.items():
            first, last = own_rows(tensor)
            local_part(tensor).copy_(self._whole[name][first:last])
        if self._parts is not None:
            self._parts.close(remove=remove)
