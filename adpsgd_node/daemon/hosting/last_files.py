"""Put the files of a finished run on the disk, while the script goes on with the code after its loop.

    script   writes its optimizer's state   writes the run's model   evaluates, saves, ends
    daemon   averages with its peers                                 syncs that model, writes a checkpoint

The script writes only into the kernel's cache. The node announces that it has finished once both files are on the disk,
so its peers stay until then. The script's next start or training, and the node's end, wait for that, too.
"""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

from adpsgd_node.checkpoint.models.model_draft import sync_model
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.errors import CheckpointError, DisagreementError
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.trainer import Agreed, Saved

SAVE_S = 3600.0
SAVE_BYTES_PER_S = 10e6
"""How long the final model may take to be written, or synced: `SAVE_S`, plus the time of a disk with this speed."""


class LastFiles:
    """The last checkpoint and the model file of one node."""

    def __init__(self, node: DaemonNode) -> None:
        self.are_under_way = False
        """Whether the script has done its part, and the daemon has not."""
        self._node = node
        self._limit_s = SAVE_S
        self._log = EventLog("node")

    def ask_ahead(self) -> None:
        """Ask the script for its state, which it then writes while the nodes average."""
        self._node.tasks.start("ask for the last state", self._node.checkpointing.ask_final_state())

    async def before_result(self, agreed: Agreed) -> None:
        """Return once the script may change its optimizers, or end."""
        node = self._node
        if agreed.written or node.leaving:
            return
        # A start that finds a model file without its checkpoint takes the run for finished, which these are not.
        if node.run_store.ended_early or agreed.apart:
            await node.checkpointing.keep_finished(early=node.run_store.ended_early)
        else:
            node.training.is_checkpoint_due = True
            await node.checkpointing.ask_final_state()

    async def wait_for_script(self, agreed: Agreed, model_buffer: ModelBuffer) -> None:
        """Wait until the script has written the final model; after too long, take the model over and end this node."""
        node, path = self._node, self._node.model_path
        self._limit_s = SAVE_S + ELEMENT_BYTES * model_buffer.layout.elements / SAVE_BYTES_PER_S
        if not await node.watch.until(lambda: not node.training.awaiting_agreement, self._limit_s):
            why = f"the script did not finish writing the file within {self._limit_s:.0f} s"
            node.checkpointing.final_model_writer.take_over(path, agreed, why)
            await self._write_checkpoint()
            node.fail(
                CheckpointError(
                    f"{path} is incomplete and cannot be used, because its disk does not answer: {why}. The log above "
                    "says where this node has written the complete model instead"
                )
            )

    def saved(self, saved: Saved) -> None:
        """Handle that the script has written the final model, or could not."""
        node, agreed = self._node, self._node.session.finish.agreed
        assert agreed is not None, "a trainer writes the model only after `Agreed`"
        node.training.awaiting_agreement = False
        if agreed.apart:  # the script raises this error too: the node ends after the script
            is_usable = saved.path and not saved.failure
            usable = f". This node's own trained model is in {saved.path}, and can be used" if is_usable else ""
            node.script_end_error = DisagreementError(agreed.apart + usable)
        self._begin((saved, agreed))

    def script_ended(self) -> None:
        """Write the checkpoint also for a script that has ended before it had saved the model."""
        if self._node.training.is_checkpoint_due and not self.are_under_way:
            self._begin(None)

    def _begin(self, result: tuple[Saved, Agreed] | None) -> None:
        self.are_under_way = True
        self._node.tasks.start("write the last files", self._write(result))
        self._node.watch.notify()  # a leaving node waits for the script's part

    async def _write(self, result: tuple[Saved, Agreed] | None) -> None:
        node = self._node
        try:
            if result is not None:
                await self._keep_model(*result)
            await self._write_checkpoint()
            if result is not None and not result[1].apart:
                node.enter(Phase.FINISHED)
                await node.wait_for_finish_note()
        finally:
            self.are_under_way = False
            node.watch.notify()

    async def _keep_model(self, saved: Saved, agreed: Agreed) -> None:
        """Sync the script's file. If the script could not write it, or the disk refuses it, write it here."""
        writer, failure = self._node.checkpointing.final_model_writer, saved.failure
        if saved.path and not failure:
            try:
                async with asyncio.timeout(self._limit_s):
                    await in_thread(partial(sync_model, Path(saved.path)))
            except OSError as error:
                failure = error.strerror or f"the disk did not store the file within {self._limit_s:.0f} s"
        if failure:
            writer.take_over(Path(saved.path) if saved.failure else self._node.model_path, agreed, failure)
            self._node.tasks.start("write the model", writer.write())
        else:
            self._log.info("the script has written the run's final model", path=saved.path)
            writer.release()

    async def _write_checkpoint(self) -> None:
        node = self._node
        if node.training.is_checkpoint_due and not node.leaving:  # a leaving node writes a checkpoint anyway
            await node.checkpointing.keep_finished()
        node.training.is_checkpoint_due = False
