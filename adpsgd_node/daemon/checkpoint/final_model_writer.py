"""Hold the run's final model until it is on a disk: write the whole file if the script could not.

The script has handed over the tensors that are not in the model buffer, so the file is the same that the script would
have written. While the disk is full, the node tries again. When the node is told to stop, or after a day, it writes to
another folder.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import numpy as np

from adpsgd_node.checkpoint.model_file import final_model_metadata
from adpsgd_node.checkpoint.models.best_file import copy_best
from adpsgd_node.checkpoint.models.frozen_file import verify_frozen
from adpsgd_node.checkpoint.models.model_draft import WholeModel
from adpsgd_node.checkpoint.models.stored_model import path_without_overwrite
from adpsgd_node.daemon.checkpoint.checkpoint_writer import ModelContext
from adpsgd_node.daemon.runtime.task import check_disk_answers, clean_up, in_thread
from adpsgd_node.errors import CheckpointError
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names
from adpsgd_node.wire.trainer import Agreed

FIRST_PAUSE_S = 1.0
LARGEST_PAUSE_S = 60.0
"""Longest pause between two attempts to write the model; each pause is twice as long as the one before."""
FULL_S = 86_400.0
"""Longest time that a node holds a model while the disk is full: an operator has to notice, and free some space."""
REFUSED_S = 3600.0
"""The same when the disk refuses the model for another reason, or does not respond."""
WRITE_S = 60.0
WRITE_BYTES_PER_S = 10e6
"""One attempt may take `WRITE_S` plus the size of the model at `WRITE_BYTES_PER_S`, the speed of a slow disk."""
FULL = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""Errors that mean that the disk is full."""
_FULL_TEXTS = frozenset(map(os.strerror, FULL))


async def write_whole_model(
    create: Callable[[], WholeModel], values: Callable[[int], Awaitable[Vector]]
) -> tuple[Path, tuple[str, ...]]:
    """Write a model, completely or not at all, from the `values` of each chunk.

    Returns the path to open, and the names of the tensors that this node does not have.
    """
    whole = await in_thread(create)
    try:
        for chunk, (start, _) in enumerate(whole.layout.chunks):
            await in_thread(partial(whole.put, start, await values(chunk)))
        return await in_thread(whole.commit), whole.missing
    except BaseException:
        await clean_up(whole.abandon)
        raise


class FinalModelWriter:
    """Writes a node's final model to a disk after the script has failed to."""

    def __init__(self, context: ModelContext, folder: Path, trainer_folder: Path) -> None:
        """`folder`: takes the model if its own place does not. `trainer_folder`: where the trainer's files are."""
        self._context = context
        self._other_folder = folder
        self._trainer_folder = trainer_folder
        self._wanted: tuple[Path, Agreed] | None = None
        """Where the script could not write the model, and the result to write; None: there is nothing to write."""
        self._busy = asyncio.Lock()
        self._log = EventLog("model")
        self._written: Path | None = None
        """The file that was written."""
        self._held_since = 0.0
        """Loop time at which the script failed to write the model."""
        self._full = False
        """Whether the last attempt failed because the disk is full."""
        self._overdue = False
        """Whether the model has been held for the longest time allowed."""
        self._why = ""
        """The path that could not be written last, and why."""
        self.problem = ""
        """Why the model is not on a disk yet; empty if it is, or if there is none to write."""

    def take_over(self, path: Path, agreed: Agreed, why: str) -> None:
        """Take over the model that the script could not write to `path`."""
        self._wanted = (path, agreed)
        self._held_since, self._overdue = asyncio.get_running_loop().time(), False
        self._complain(path, why)

    async def write_ahead(self, path: Path, agreed: Agreed) -> None:
        """Try once to write the model for a script that is late. If that fails, `write` goes on trying."""
        self._wanted, self._held_since, self._overdue = (path, agreed), asyncio.get_running_loop().time(), False
        await self._try(path)

    def release(self) -> None:
        """Stop trying, as the script has written the model after all."""
        self._wanted, self.problem = None, ""

    async def write(self) -> None:
        """Try to write the model until it is written, or has been held for the longest time allowed."""
        pause_s, loop_time = FIRST_PAUSE_S, asyncio.get_running_loop().time
        while self._wanted is not None and not await self._try(self._wanted[0]):
            if loop_time() - self._held_since > (FULL_S if self._full else REFUSED_S):
                self._overdue = True
                self._context.watch.notify()
                return
            await self._context.watch.until(lambda: self._wanted is None, pause_s)
            pause_s = min(LARGEST_PAUSE_S, 2 * pause_s)

    async def wait_until_written(self, told_to_stop: Callable[[], bool]) -> bool:
        """Wait until the model is on a disk, unless the script has written it. Return whether it is in its folder.

        When this node is told to stop, or has held the model for too long, it writes the model to another folder.
        Raises `CheckpointError` when no folder takes the model, and after too long in any case, as the model is not
        where it should be.
        """
        await self._context.watch.until(lambda: self._wanted is None or self._overdue or told_to_stop())
        if self._wanted is None:
            return True
        path, _ = self._wanted
        place = await self._write_elsewhere(path)
        if place.parent != path.parent and self._overdue:
            raise CheckpointError(
                f"the run's final model is in {place}, because {path} could not be written in time. The model is "
                f"complete: move the file to {path}"
            )
        return place.parent == path.parent

    async def _write_elsewhere(self, path: Path) -> Path:
        """Write the model to the first folder that takes it, and return its path."""
        name = f"{self._context.run_id}.{self._context.identity().name}.{path.name}"
        if place := await self._try(path, self._other_folder / name):
            return place
        with contextlib.suppress(OSError):  # no temporary folder can be made either
            folder = Path(tempfile.mkdtemp(prefix="adpsgd-model-"))  # no other user can read it
            if place := await self._try(folder / name):
                return place
        raise CheckpointError(
            f"this node ends without having saved the run's model: {self._why}. If the run had other nodes, copy "
            "model.safetensors from another node. If not, make sure that the disk works, and start this node again: "
            "training then resumes from this node's newest checkpoint"
        )

    async def _try(self, *places: Path) -> Path | None:
        """Write the model to the first path that can be written; return that path, or None if there is none."""
        async with self._busy:
            for place in places:
                if self._wanted is None:
                    return self._written
                wanted, agreed = self._wanted
                path, limit_s = place, self._limit_s()
                try:
                    check_disk_answers()
                    async with asyncio.timeout(limit_s):
                        path = await in_thread(partial(path_without_overwrite, place, agreed.samples_total))
                        # Elsewhere it is a single file, which is easier to move to its place.
                        shard_bytes = self._context.max_shard_bytes if place == wanted else 0
                        path, missing = await self._write(path, agreed, shard_bytes)
                except (OSError, CheckpointError) as error:
                    self._full = isinstance(error, OSError) and error.errno in FULL
                    why = (isinstance(error, OSError) and error.strerror) or str(error)
                    unreadable = isinstance(error, CheckpointError)
                    self._complain(path, why or f"it was not written within {limit_s:.0f} s", unreadable=unreadable)
                    continue
                self._wanted, self._written, self.problem = None, path, ""
                self._log_written(path, missing)
                return path
            return None

    def _limit_s(self) -> float:
        """Return the seconds that one attempt may take."""
        model_buffer = self._context.training.model_buffer
        return (
            WRITE_S + (0 if model_buffer is None else ELEMENT_BYTES * model_buffer.layout.elements) / WRITE_BYTES_PER_S
        )

    def _log_written(self, path: Path, missing: Sequence[str]) -> None:
        """Log that the model is on a disk. missing: names of the tensors that its file lacks."""
        self._log.info(
            "no action needed: this node has now written the run's final model, which the script could not write",
            path=path,
        )
        if missing:
            self._log.warning(
                "the file with the run's final model lacks some tensors that are not trained, such as frozen "
                "parameters: after loading the file, take the missing tensors from the model that the training "
                "script creates",
                path=path,
                missing=join_names(missing),
            )
        self._context.watch.notify()

    async def _write(self, path: Path, agreed: Agreed, max_shard_bytes: int) -> tuple[Path, tuple[str, ...]]:
        """Write the model as completely as this node can; return the same as `write_whole_model`.

        The model is that of the run's best evaluation if there is one. Otherwise it is read from the model buffer,
        chunk by chunk.
        """
        model_buffer = self._context.training.result or self._context.training.model_buffer
        if model_buffer is None:
            raise CheckpointError("the model is no longer in this node's memory")
        layout = model_buffer.layout
        metadata = final_model_metadata(self._context.run_id, layout.schema, self._context.identity().name, agreed)
        if agreed.best:
            return await in_thread(partial(copy_best, Path(agreed.best), path, metadata, max_shard_bytes)), ()
        rest = self._context.whole_model(layout).with_run_steps(agreed.steps_total)
        await in_thread(partial(verify_frozen, [self._trainer_folder / name for name in rest.files]))
        scratch = np.empty(max(stop - start for start, stop in layout.chunks), np.float32)

        async def view(chunk: int) -> Vector:
            return model_buffer.read_view(chunk, scratch)  # in the loop's thread: nothing may write to it meanwhile

        create = partial(WholeModel, path, layout, rest, self._trainer_folder, metadata, max_shard_bytes)
        return await write_whole_model(create, view)

    def _complain(self, path: Path, why: str, *, unreadable: bool = False) -> None:
        """Log why the model cannot be written and what to do, once for each reason.

        unreadable: this node cannot read a part of the model, so that no folder would help.
        """
        self._why = f"cannot write {path}: {why}"
        full = why in _FULL_TEXTS
        advice = "free some space on this disk" if full else "make sure that this node can write to this folder"
        next_step = (
            "Copy model.safetensors from another node of the run, or restart this node, which then continues from its "
            "newest checkpoint"
            if unreadable
            else f"Keep this node running, and {advice}; this node then writes the file by itself"
        )
        problem = f"the run's model is only in this node's memory: {self._why}. {next_step}"
        if problem != self.problem:
            self.problem = problem
            self._log.error(problem)
