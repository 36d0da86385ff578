"""Keep the sums of the run's data on disk, and refuse a script whose data differs; `core.joining.run_data` decides."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace

from adpsgd_node.checkpoint.data_file import read_data_sums, write_data_sums
from adpsgd_node.core.assignment.data_sums import NO_SUMS, DataSums
from adpsgd_node.daemon.joining.adopt import Origin
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.errors import CheckpointError, DataMismatchError
from adpsgd_node.telemetry.log import EventLog


class DataCheck:
    """Compares the data of each script that joins one node."""

    def __init__(self, node: DaemonNode) -> None:
        self._node = node
        self._data = node.training.data
        self._is_allowed = node.config.trainer.allow_other_data
        self._writing = asyncio.Lock()

    def script_joins(self, own: DataSums) -> None:
        """Note the sums that a script has sent before its first step."""
        if self._node.checkpointing.restorer.of_script.loaded is not None:  # also with an optimizer that has no state
            own = replace(own, resumed=True)
        self._data.script_joins(own, is_allowed=self._is_allowed)

    async def took_model(self, origin: Origin) -> None:
        """Take the sums that belong to the node's first parameters; `store` writes them. Raises `DataMismatchError`."""
        if origin.donor is not None:
            self._data.took_model_of_peer()
        else:
            self._data.continues_own_model(NO_SUMS if origin == Origin() else await in_thread(self._read))

    async def script_restarted(self) -> None:
        """Raise `DataMismatchError` if a script differs from the one that has trained the model in memory."""
        try:
            self._data.continues_own_model(self._data.of_run)
        except DataMismatchError:
            if self._node.checkpointing.unkept_steps():  # the node ends, and may have the only copy of the model
                await self._node.checkpointing.keep_finished(early=True)
            raise

    def data_read(self, sums: DataSums) -> None:
        """Handle the sums that a script has sent while it trains."""
        if not self._is_allowed:
            self._node.session.samples.compare_data(sums)
        if sums.varies and self._data.note_variation():
            self._node.tasks.start("store the data's sums", self.store())

    def _read(self) -> DataSums:
        try:
            return read_data_sums(self._node.checkpointing.folder)
        except CheckpointError as error:
            EventLog("run").warning("cannot check whether the data has changed since the previous start", why=error)
            return NO_SUMS

    async def store(self) -> None:
        """Write the sums of the run's data."""
        async with self._writing:
            with contextlib.suppress(OSError):  # the first checkpoint reports a folder that cannot be written
                await in_thread(lambda: write_data_sums(self._node.checkpointing.folder, self._data.of_run))
