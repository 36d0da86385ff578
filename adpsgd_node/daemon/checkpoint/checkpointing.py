"""Write a node's checkpoints, at intervals and on demand, and find the newest."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Self

from adpsgd_node.checkpoint.folders.lease import Lease
from adpsgd_node.checkpoint.folders.run_folder import leased_folders
from adpsgd_node.checkpoint.manifest import MANIFEST_FILE
from adpsgd_node.checkpoint.models.from_model import FinishedModel, checkpoint_from_model
from adpsgd_node.checkpoint.store import Checkpoint, Store, claim_folder
from adpsgd_node.core.joining.adoption import RunProgress
from adpsgd_node.daemon.checkpoint.checkpoint_writer import (
    CheckpointWriter,
    Interrupt,
    ModelContext,
    Overtime,
    TrainerWait,
)
from adpsgd_node.daemon.checkpoint.final_model_writer import FinalModelWriter
from adpsgd_node.daemon.checkpoint.restore import Restorer
from adpsgd_node.daemon.config.settings import CheckpointConfig
from adpsgd_node.daemon.runtime.task import check_disk_answers, in_thread
from adpsgd_node.errors import CheckpointError
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES
from adpsgd_node.system.file_sync import can_sync
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.telemetry.metrics import Metrics

SHORTEST_INTERVAL_PART = 0.8
"""Shortest pause between two checkpoints, as a part of the interval. Each pause is drawn at random, so that nodes that
were started together do not all write at once."""
FIRST_AFTER_S = 30.0
"""Seconds of training before the first checkpoint, or one interval if that is shorter."""
FIRST_COST_SHARE = 0.1
"""Largest part of the time until the first checkpoint that writing it may take: a large model's comes later."""
ASSUMED_BYTES_PER_S = 100e6
"""Assumed speed of a disk, until a checkpoint has been written."""
SHORTEST_PAUSE_S = 0.1
SAVE_TIMEOUT_S = 600.0
"""Longest time that a checkpoint may take if nobody waits for it, after the wait for the trainer's state."""
TRAINER_TIMEOUT_S = 60.0
"""Longest wait for the trainer's next step, or for the next piece of its state; after that the checkpoint is written
without that state. Long steps add to it (`TrainerWait`)."""
TRAINER_TIMEOUT_PART = 0.5
"""Part of a checkpoint's time limit, or of the interval, that the trainer has to write its state."""
FINISH_TIMEOUT_S = 60.0
FINISH_BYTES_PER_S = 10e6
COPIES = 3
"""Size of a checkpoint as a multiple of the model's: the model itself, and Adam's two moments. The checkpoint of a
finished run may take `FINISH_TIMEOUT_S` plus this size at `FINISH_BYTES_PER_S`."""

_ADVICE = {
    errno.ENOSPC: "free some space on the disk (older checkpoints are kept)",
    errno.EDQUOT: "free some space on the disk (older checkpoints are kept)",
    errno.EACCES: "give this node's user permission to write to this folder",
    errno.EPERM: "give this node's user permission to write to this folder",
    errno.ENODEV: "mount the disk again",
    errno.EBUSY: "stop the other node that writes to this folder",
}


class Checkpointing:
    """Writes the checkpoints of one node; `restorer` reads them."""

    def __init__(self, config: CheckpointConfig, folder: Path, context: ModelContext, metrics: Metrics) -> None:
        self._config = config
        self._context = context
        self._metrics = metrics
        self._output = folder
        self._store = Store(config.checkpoints or folder / "checkpoints", config.checkpoint_keep)
        self._further_leases: list[Lease] = []
        """With `--checkpoints`, the lease of the output folder."""
        self._writer = CheckpointWriter(context, self._store)
        self._busy = asyncio.Lock()
        """Held while a checkpoint is written: there is one at a time."""
        self._log = EventLog("checkpoint")
        self._written_at: float | None = None
        """Loop time at which the newest checkpoint was written; None: there is none."""
        self._saved_totals: tuple[int, int] | None = None
        """The run's steps and samples when the newest checkpoint was written."""
        self.restorer = Restorer(
            self._store,
            context.run_id,
            lambda: context.training.model_buffer,
            thaw=context.thaw,
            frozen_digests=lambda: context.training.initial_digests,
        )
        self.final_model_writer = FinalModelWriter(context, self._store.folder, self._store.trainer_folder)
        self._problem = ""
        """Why the last checkpoint could not be written; empty if it was."""

    def open(self, now: float, on_lost: Callable[[], object] = lambda: None, within: Self | None = None) -> None:
        """Take the leases of the node's folders, and find its checkpoints. Raises `ConfigError` if that fails.

        on_lost: is called, from any thread, when another node is found to have taken one of the folders.
        within: for a later training, that of the first one, whose leases hold for all.
        """
        _, *further = leased_folders(self._output, self._config.checkpoints)
        self._further_leases = [claim_folder(folder, on_lost) for folder in further if within is None]
        for path in self._store.open(on_lost, None if within is None else within._store):
            self._log.info(
                "no action needed: removed an incomplete checkpoint, which this node was writing when it last ended. "
                "Older checkpoints are kept",
                path=path,
            )
        self._warn_of_unsynced()
        self.restorer.open()
        newest = self.restorer.newest(None)
        if newest is not None:
            written = (newest.path / MANIFEST_FILE).stat().st_mtime
            self._written_at = now - max(0.0, time.time() - written)
            self._metrics.checkpoint_kept(size_bytes=newest.size_bytes, timestamp_s=written)
            manifest = newest.manifest
            self._log.info(
                "found a checkpoint; this node resumes from this checkpoint if no running node has the run's model",
                path=newest.path,
                samples=manifest.run_samples,
                written=manifest.written_at,
            )

    def _warn_of_unsynced(self) -> None:
        """Warn once about folders of this node whose disk does not support fsync."""
        unsynced = []
        for folder in dict.fromkeys((self.folder, self._output)):
            with contextlib.suppress(OSError):  # the next write there reports it
                if not can_sync(folder):
                    unsynced.append(str(folder))
        if unsynced:
            options = "--output and --checkpoints" if self._config.checkpoints else "--output"
            self._log.warning(
                f"the disk of {' and '.join(unsynced)} does not support fsync: a power failure may destroy the newest "
                f"checkpoint or the final model. To prevent this, restart this node with {options} on a local disk or "
                "NFS"
            )

    def close(self) -> None:
        """Release the leases. May be called again."""
        self._store.close()
        for lease in self._further_leases:
            lease.close()

    def check_leases(self) -> None:
        """Find out now, and not at the next renewal, whether another node has taken a folder. Blocks."""
        with contextlib.suppress(OSError):
            self._store.check_held()
            for lease in self._further_leases:
                lease.holds()

    @property
    def folder(self) -> Path:
        return self._store.folder

    @property
    def trainer_folder(self) -> Path:
        """Folder in which the trainer writes its state."""
        return self._store.trainer_folder

    @property
    def problem(self) -> str:
        """Why the run's model, or else the last checkpoint, could not be written; empty if both were."""
        return self.final_model_writer.problem or self._problem

    def newest(self) -> Path | None:
        """Return the folder of the newest checkpoint; None if there is none."""
        newest = self.restorer.newest(None)
        return newest.path if newest else None

    def age_s(self, now: float) -> float:
        """Return the age of the newest checkpoint in seconds; NaN when there is none. `now`: the loop's time."""
        return float("nan") if self._written_at is None else now - self._written_at

    def run_progress(self) -> RunProgress | None:
        """Return how far the run was in the checkpoint from which this node, or its script, could resume.

        None: it has no such checkpoint, or it has the model in memory and needs none.
        """
        model_buffer = self._context.training.model_buffer
        newest = self.restorer.newest(model_buffer.layout.schema if model_buffer else None)
        return None if self._context.training.has_model else self.restorer.of_script.newest(newest)

    async def run(self) -> None:
        """Write a checkpoint soon after training has begun, then one per interval if the run has made progress."""
        interval_s, loop = self._config.checkpoint_interval_s, asyncio.get_running_loop()
        if not interval_s:
            return
        rng = random.Random(f"checkpoints/{self._context.identity()}")  # so that nodes do not write all at once
        trainer_timeout_s = min(TRAINER_TIMEOUT_S, interval_s * TRAINER_TIMEOUT_PART)
        await self._context.watch.until(lambda: self._context.training.has_model)
        first_s = first_after_s(interval_s, _size_bytes(self._context.training.model_buffer))
        await asyncio.sleep(first_s * rng.uniform(SHORTEST_INTERVAL_PART, 1.0))
        while True:
            begun = loop.time()
            if self._has_news() and not self._writer.leaving:
                with contextlib.suppress(CheckpointError):  # logged; training goes on, the next interval tries again
                    await self._save("interval", SAVE_TIMEOUT_S, trainer_timeout_s)
            due = begun + interval_s * rng.uniform(SHORTEST_INTERVAL_PART, 1.0)
            await asyncio.sleep(max(SHORTEST_PAUSE_S, due - loop.time()))  # until the next one is due

    async def save(self, reason: str, timeout_s: float, absent: str | None = None) -> Path:
        """Write a checkpoint now, after any that is being written. Raises `CheckpointError`.

        absent: after `ask_last`, why there is no trainer's state, if there is none.
        """
        trainer_timeout_s = min(TRAINER_TIMEOUT_S, timeout_s * TRAINER_TIMEOUT_PART)
        return (await self._save(reason, timeout_s, trainer_timeout_s, absent, firm=True)).path

    async def ask_final_state(self) -> None:
        """Ask a script that has made its last step for its state, which then waits for `keep_finished`."""
        timeout_s = self._finish_timeout_s()
        with contextlib.suppress(OSError, CheckpointError):  # also a timeout; `keep_finished` logs what is missing
            async with asyncio.timeout(timeout_s) as limit, self._busy:
                check_disk_answers()
                await self._recreate_folder()
                stall_s = timeout_s * TRAINER_TIMEOUT_PART
                await self._writer.ask_final(TrainerWait(stall_s, on_wait=lambda at: limit.reschedule(at + stall_s)))

    def _finish_timeout_s(self) -> float:
        return FINISH_TIMEOUT_S + _size_bytes(self._context.training.model_buffer) / FINISH_BYTES_PER_S

    async def keep_finished(self, *, early: bool = False) -> None:
        """Write a checkpoint of the finished run, to resume from. A failure is only logged.

        early: the scripts have ended before the run's target. The checkpoint then must not give "finish" as its reason,
        from which a starting node concludes that the run is finished.
        """
        timeout_s = self._finish_timeout_s()
        with contextlib.suppress(CheckpointError):  # `_save` has logged why
            await self._save("early exit" if early else "finish", timeout_s, timeout_s * TRAINER_TIMEOUT_PART)

    async def keep_stopped(self) -> None:
        """Write a checkpoint if a failed script has saved its state unasked, so that the run can continue from there.

        A script does so when it stops at an unfrozen parameter. A failure is only logged.
        """
        model_buffer = self._context.training.model_buffer
        if model_buffer is not None and model_buffer.header.state_saved > model_buffer.header.save_state:
            await self.keep_finished(early=True)

    async def adopt_model(self, model: FinishedModel) -> Path:
        """Write a checkpoint of a finished model, to resume from. Raises `CheckpointError` or `OSError`."""
        async with self._busy:
            checkpoint = await in_thread(lambda: checkpoint_from_model(model, self._store))
            self.restorer.written(checkpoint, [])
        return checkpoint.path

    def unkept_steps(self) -> int:
        """Return how many steps of this node are in no checkpoint."""
        own, newest = self._context.identity().name, self.restorer.newest(None)
        steps = sum(entry.steps for entry in self._context.progress().entries() if entry.node.name == own)
        return max(0, steps - (0 if newest is None else newest.manifest.own_steps))

    @property
    def seconds(self) -> float:
        """Seconds that the last checkpoint took, without the wait for the trainer's state; NaN before the first."""
        return self._writer.seconds

    async def ask_last(self, step_s: float, state_s: float, interrupt: Interrupt | None, overtime: Overtime) -> str:
        """Ask the trainer for its last state, as `CheckpointWriter.ask_last`; return why it was not written, or ''."""
        loop_time = asyncio.get_running_loop().time
        began = loop_time()
        try:
            async with asyncio.timeout(state_s):  # the disk may hang, and the last exchanges must not wait for it
                await self._busy.acquire()
        except TimeoutError:
            return "another checkpoint was being written"
        try:
            await self._recreate_folder()
            waited_s = loop_time() - began
            return await self._writer.ask_last(step_s - waited_s, state_s - waited_s, interrupt, overtime)
        except OSError as error:
            return error.strerror or str(error)
        finally:
            self._busy.release()

    async def _save(
        self, reason: str, timeout_s: float, trainer_timeout_s: float, absent: str | None = None, *, firm: bool = False
    ) -> Checkpoint:
        """Write a checkpoint, and log and record how that went. Raises `CheckpointError`.

        firm: the caller gives up after `timeout_s`, so the trainer gets only a part of that time. Otherwise the trainer
            gets as long as pieces of its state arrive, and `timeout_s` counts from the end of that wait.
        """
        begun = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(timeout_s) as limit, self._busy:
                check_disk_answers()
                await self._recreate_folder()
                wait = TrainerWait(trainer_timeout_s, on_wait=lambda until: limit.reschedule(until + timeout_s))
                if firm:  # of the time that is left, as another checkpoint may have been under way
                    now = asyncio.get_running_loop().time()
                    wait = TrainerWait(trainer_timeout_s, now + (begun + timeout_s - now) * TRAINER_TIMEOUT_PART)
                checkpoint = await self._writer.write(reason, wait, absent)
                await self._record_written(checkpoint, begun)
        except CheckpointError as error:  # there is no model that may be saved
            (self._log.info if self._writer.leaving else self._log.warning)("no checkpoint was written", why=error)
            raise
        except TimeoutError:
            raise self._log_failure(f"it took longer than {timeout_s:g} s", "check whether the disk is slow") from None
        except OSError as error:
            advice = _ADVICE.get(error.errno or 0, "check the disk")
            raise self._log_failure(error.strerror or str(error), advice) from None
        return checkpoint

    async def _recreate_folder(self) -> None:
        """Create the checkpoint folder again if it was deleted."""
        if await in_thread(self._store.recreate_folder):
            self._log.warning(
                "the checkpoint folder was deleted, with all checkpoints in it; this node has created the folder "
                "again, and writes its next checkpoints to the new folder. Training is not affected",
                path=self.folder,
            )
            self.restorer.open()
            self._written_at = None  # the new folder has no checkpoint

    async def _record_written(self, checkpoint: Checkpoint, begun: float) -> None:
        """Announce and log a new checkpoint, and delete those that it supersedes."""
        manifest, now = checkpoint.manifest, asyncio.get_running_loop().time()
        self._problem, self._written_at = "", now
        self._saved_totals = (manifest.run_steps, manifest.run_samples)
        self._context.checkpoint_written(manifest.run_progress)
        self._metrics.checkpoint_written(seconds=now - begun)
        self._metrics.checkpoint_kept(size_bytes=checkpoint.size_bytes, timestamp_s=time.time())
        removed: list[Path] = []
        try:
            removed = await in_thread(lambda: self._store.prune(self._context.run_id))
        except OSError as error:
            self._log.warning(
                "could not delete checkpoints that are no longer needed; this node tries again after it has written "
                "its next checkpoint",
                cause=error,
            )
        self.restorer.written(checkpoint, removed)
        absent = {"without_trainer": manifest.trainer_absent} if manifest.trainer_absent else {}
        written = "wrote a checkpoint, but without the newest optimizer state" if absent else "wrote a checkpoint"
        self._log.info(written, path=checkpoint.path, reason=manifest.reason, seconds=now - begun, **absent)

    def _log_failure(self, why: str, advice: str) -> CheckpointError:
        """Log that a checkpoint could not be written, and return the error to raise. Older checkpoints are kept."""
        self._problem = (
            f"cannot write a checkpoint to {self._store.folder}: {why}. To fix this, {advice}, or restart this node "
            "with another folder for --checkpoints"
        )
        self._metrics.checkpoint_failed()
        self._log.error(self._problem)
        return CheckpointError(self._problem)

    def _has_news(self) -> bool:
        """Return whether the run has made progress since the last checkpoint, and its model may be saved."""
        context = self._context
        if not context.training.has_model or context.why_unusable() or context.training.result is not None:
            return False
        if context.training.is_checkpoint_due:  # that checkpoint needs the script's last state
            return False
        totals = context.progress().totals()
        return self._saved_totals != (totals.steps, totals.samples)


def first_after_s(interval_s: float, size_bytes: float) -> float:
    """Return the seconds of training before the first checkpoint, if that has `size_bytes`."""
    return min(interval_s, max(FIRST_AFTER_S, size_bytes / ASSUMED_BYTES_PER_S / FIRST_COST_SHARE))


def _size_bytes(model_buffer: ModelBuffer | None) -> int:
    """Return the estimated size of a checkpoint in bytes."""
    return 0 if model_buffer is None else COPIES * ELEMENT_BYTES * model_buffer.layout.elements
