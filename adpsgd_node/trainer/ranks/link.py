"""Connect rank 0 with the other ranks of its node: each end is a `DaemonLink`, as from a trainer to its daemon.

Copy rank 0's model to the other ranks through a file in memory, which is freed once the last one has read it.

This covers all parameters and buffers, also frozen ones and those that no checkpoint has, in their own dtype: the
replicas are equal bit by bit. What `fully_shard` has sharded is left out.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import torch
from torch import nn

from adpsgd_node.errors import AdpsgdError, DaemonLostError, ModelError, TrainerError
from adpsgd_node.system.linux import memory_file
from adpsgd_node.trainer.device.reader import host_parts
from adpsgd_node.trainer.link import DaemonLink
from adpsgd_node.trainer.model.sharded import is_sharded

WAIT_LIMIT_S = 1800.0
"""Longest wait of one rank for another: as long as torch's own collectives wait by default with gloo."""
CHECK_S = 0.2
"""Time between two checks, during a wait, whether there is still something to wait for."""
WARN_AFTER_S = 60.0
"""Time after which rank 0 warns that another rank has not joined. The ranks usually get there together."""
RETRY_S = 0.05
"""Pause before the next attempt to connect to rank 0, which may still be loading its data."""

ALIGNMENT = 64
"""Each tensor begins at a multiple of this many bytes."""


class RankLink(DaemonLink):
    """A connection between two ranks."""

    def __init__(self, peer: socket.socket) -> None:
        super().__init__(peer, None)

    def keep(self) -> None:
        """Keep nothing: the next `join` connects again."""

    def check(self) -> None:
        """Raise `DaemonLostError` if the daemon has ended. What the other rank does is checked only where it matters:
        it may have left the run after steps that this one has still to make."""
        if self._daemon is not None and self._daemon.has_ended():
            raise super()._lost_error()

    def check_both(self) -> None:
        """Raise an error if the daemon or the other rank has ended."""
        self.check()
        super().check()

    def _lost_error(self) -> AdpsgdError:
        return DaemonLostError(  # to this end, the other is what a daemon is to a script
            "another rank of this script has ended or has left the run, so this one cannot train on: the messages "
            "above say why"
        )

    def _late_error(self) -> AdpsgdError:
        return late_error("join the run", WAIT_LIMIT_S)


def late_error(what: str, waited_s: float) -> TrainerError:
    """Return the error for a rank that did not do what the others did."""
    return TrainerError(
        f"this rank has waited {waited_s:g} s for another one to {what}: all ranks of a script must do the same, in "
        "the same order. `py-spy dump --pid` with the process id of each rank shows where it is"
    )


def open_meeting(path: Path) -> socket.socket:
    """Listen for the other ranks at `path`; only in rank 0."""
    path.unlink(missing_ok=True)  # left by an earlier start of the script
    server = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    server.bind(str(path))
    server.listen(socket.SOMAXCONN)
    return server


def accept(server: socket.socket, check: Callable[[], None], limit_s: float, *, missing: int = 1) -> RankLink:
    """Return the connection to the next rank that calls `join`. Raises `TrainerError` after `limit_s`.

    check: called regularly meanwhile; may raise. missing: the ranks that have yet to join, for a warning.
    """
    server.settimeout(CHECK_S)
    began, warned = time.monotonic(), False
    while (waited_s := time.monotonic() - began) < limit_s:
        with contextlib.suppress(TimeoutError):
            return RankLink(server.accept()[0])
        check()
        if waited_s >= WARN_AFTER_S and not warned:
            warned = True
            warnings.warn(
                f"rank 0 has waited {WARN_AFTER_S:g} s for {missing} other rank(s) of this script to join the run, and "
                f"waits up to {limit_s:g} s. All ranks must begin to train. If the script starts its ranks itself, let "
                "the node start them instead, with the option --ranks",
                RuntimeWarning,
                stacklevel=2,
            )
    raise late_error("join the run", limit_s)


def meet(path: Path, limit_s: float) -> RankLink:
    """Connect to rank 0, once it has called `join`. Raises `TrainerError` after `limit_s`."""
    until = time.monotonic() + limit_s
    while time.monotonic() < until:
        # It does not listen yet, or many connect at once.
        with contextlib.suppress(FileNotFoundError, ConnectionRefusedError, BlockingIOError):
            return RankLink.from_path(path)
        time.sleep(RETRY_S)  # before the next attempt
    raise late_error("join the run", limit_s)


def copy_model(model: nn.Module) -> int:
    """Copy the model to a new file in memory, and return its descriptor."""
    fd = memory_file("adpsgd-replica")
    places = list(_places(model))
    os.ftruncate(fd, _size(places))
    for tensor, at in places:
        for part in host_parts(tensor):
            at += os.pwrite(fd, part, at)
    return fd


def load_copy(model: nn.Module, fd: int) -> None:
    """Load what `copy_model` has copied in another rank, and close the descriptor. Raises `ModelError`."""
    places = list(_places(model))
    try:
        if os.fstat(fd).st_size != _size(places):
            raise ModelError(
                "the parameters and buffers of this rank have other shapes than those of rank 0: let all ranks of the "
                "script create the same model"
            )
        memory = mmap.mmap(fd, 0)
    finally:
        os.close(fd)
    with torch.no_grad():
        for tensor, at in places:
            if tensor.numel():
                stored = torch.frombuffer(memory, dtype=tensor.dtype, count=tensor.numel(), offset=at)
                tensor.detach().copy_(stored.view(tensor.shape))


def _size(places: Sequence[tuple[torch.Tensor, int]]) -> int:
    """Return the size of the file; at least 1, as an empty one cannot be mapped."""
    return max(1, places[-1][1] + places[-1][0].nbytes) if places else 1


def _places(model: nn.Module) -> Iterator[tuple[torch.Tensor, int]]:
    """Yield each parameter and buffer with its offset in the file."""
    at = 0
    for tensor in (*model.parameters(), *model.buffers()):
        if not is_sharded(tensor):
            yield tensor, at
            at += -(-tensor.nbytes // ALIGNMENT) * ALIGNMENT
