"""Connect rank 0 with the other ranks of its node, and copy its model to them.

The ranks talk over a unix socket. Each end is a `DaemonLink`, as between a trainer and its daemon, and carries the same
messages.

The model goes through a file in memory, whose descriptor is sent over that socket; the file is freed once the last rank
has read it. The copy covers all parameters and buffers in their own dtype, also frozen ones and those that no
checkpoint has, so the replicas are equal bit for bit. Tensors that `fully_shard` has sharded are left out.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import torch
from torch import nn

from adpsgd_node.errors import AdpsgdError, DaemonLostError, ModelError, TrainerError
from adpsgd_node.system.linux import memory_file
from adpsgd_node.trainer.device.reader import host_parts
from adpsgd_node.trainer.link import DaemonLink
from adpsgd_node.trainer.model.state_tensors import flatten
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.sharded import is_sharded

WAIT_LIMIT_S = 1800.0
"""Longest wait of one rank for another: as long as torch's own collectives wait by default with gloo."""
CHECK_S = 0.2
"""Time between two checks, during a wait, that the daemon or the other rank has not ended."""
WARN_AFTER_S = 60.0
"""Time after which rank 0 warns that another rank has not joined. The ranks usually get there together."""
RETRY_S = 0.05
"""Pause before the next attempt to connect to rank 0, which may still be loading its data."""

ALIGNMENT = 64
"""In the copy of a model, each tensor begins at a multiple of this many bytes."""


class RankLink(DaemonLink):
    """A connection between two ranks."""

    def __init__(self, peer: socket.socket) -> None:
        super().__init__(peer, None)

    def keep(self) -> None:
        """Do not keep the connection for the next `join`, which connects again."""

    def check(self) -> None:
        """Raise `DaemonLostError` if the daemon has ended.

        The other rank is not checked: it may have left the run after steps that this rank still has to make. A rank
        that waits for the other uses `check_both`.
        """
        if self._daemon is not None and self._daemon.has_ended():
            raise super()._lost_error()

    def check_both(self) -> None:
        """Raise an error if the daemon or the other rank has ended."""
        self.check()
        super().check()

    def _lost_error(self) -> AdpsgdError:
        return DaemonLostError(  # this rank depends on the other as a script does on its daemon
            "another rank of this script has ended or has left the run, so this one cannot train on: the messages "
            "above say why"
        )

    def _late_error(self) -> AdpsgdError:
        return late_error("join the run", WAIT_LIMIT_S)


def late_error(what: str, waited_s: float) -> TrainerError:
    """Return the error for a rank that has waited in vain for another rank to do `what`, such as "make a step"."""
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

    check: called regularly during the wait; may raise.
    missing: the number of ranks that have yet to join, for a warning.
    """
    server.settimeout(CHECK_S)
    began, warned = time.monotonic(), False
    while (waited_s := time.monotonic() - began) < limit_s:
        with contextlib.suppress(TimeoutError):
            return RankLink(server.accept()[0])
        check()
        if waited_s >= WARN_AFTER_S and not warned:
            warned = True
            warn(
                f"rank 0 has waited {WARN_AFTER_S:g} s for {missing} other rank(s) of this script to join the run, and "
                f"waits up to {limit_s:g} s. All ranks must begin to train. If the script starts its ranks itself, let "
                "the node start them instead, with the option --ranks"
            )
    raise late_error("join the run", limit_s)


def meet(path: Path, limit_s: float) -> RankLink:
    """Connect to rank 0, once it has called `join`. Raises `TrainerError` after `limit_s`."""
    until = time.monotonic() + limit_s
    while time.monotonic() < until:
        # These errors mean that rank 0 does not listen yet, or that many ranks connect at once.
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
    """Load the file that `copy_model` has written in another rank, and close its descriptor `fd`.

    Raises `ModelError` if the file's size does not fit this rank's model.
    """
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
                # A GAN joins between the generator's forward and backward pass, which checks the tensor's version.
                tensor.data.copy_(stored.view(tensor.shape))


def _size(places: Sequence[tuple[torch.Tensor, int]]) -> int:
    """Return the size of the file in bytes; at least 1, as an empty file cannot be mapped."""
    return max(1, places[-1][1] + places[-1][0].nbytes) if places else 1


def _places(model: nn.Module) -> Iterator[tuple[torch.Tensor, int]]:
    """Yield each parameter and buffer that is not sharded, with its offset in the file."""
    at = 0
    for outer in (*model.parameters(), *model.buffers()):
        for _, tensor in () if is_sharded(outer) else flatten("", outer):
            yield tensor, at
            at += -(-tensor.nbytes // ALIGNMENT) * ALIGNMENT
