"""Keep the run's result for a script that has yet to reach the end of its training loop.

Such a script is *late*, as it hangs or still validates while other nodes are done. The daemon then takes part in the
final averaging without it. Or the script is *repeated*: the run is finished, but the script had not ended well.

The script may change its model at any moment, by a last step or by loading weights. So the result lies in a model
buffer of its own (`TrainerView.result`), and reaches the script's model only when the script calls `finish`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np

from adpsgd_node.checkpoint.models.best_file import read_best
from adpsgd_node.checkpoint.models.stored_model import written_path
from adpsgd_node.core.joining.precision import differing_values
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.checkpoint.checkpoint_writer import usual_step_s
from adpsgd_node.daemon.hosting.agreeing import agree
from adpsgd_node.daemon.joining.adopt import Origin, restore_counters
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.errors import CheckpointError, ExportError, ModelBufferError, PoisonedError
from adpsgd_node.model_buffer import ModelBuffer, SharedModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.header import Command
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names
from adpsgd_node.wire.trainer import Agreed

LATE_S, LATE_STEPS = 5.0, 2
"""A script is late once other nodes have waited for it for so many seconds, plus the time of so many of its steps."""
POLL_INTERVAL_S = 1.0
COPY_LIMIT_S = 120.0
"""Longest time for which exchanges are paused while the model is copied."""


class KeptResult:
    """The result of one node's run, as long as its script is late or repeated."""

    def __init__(self, node: DaemonNode) -> None:
        self._node = node
        self._agreeing: asyncio.Task[None] | None = None
        """Ends the run without a late script."""
        self._revision = 0
        """Revision of the run's target when the result was set apart."""
        self._written = ""
        """`Agreed.written` for the present script."""
        self._peer_digests: set[bytes] = set()
        """`Member.compared` of the nodes with which this one has agreed without its script."""
        self._log = EventLog("finish")

    def serves(self, model_buffer: ModelBuffer) -> bool:
        """Return whether a script that attaches with this model buffer gets the result, instead of training."""
        store, training = self._node.run_store, self._node.training
        if (result := training.result) is not None:
            is_current = not store.ended_early and store.state.target.revision == self._revision
            return is_current and result.layout.schema == model_buffer.layout.schema
        return store.is_finished and (training.has_model or store.repeats_script)

    async def watch(self, is_stalled: Callable[[], bool]) -> None:
        """End the run without the script whenever that is late, until cancelled."""
        node, loop_time = self._node, asyncio.get_running_loop().time
        totals, since = node.run_progress().totals(), math.inf
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            before, totals = totals, node.run_progress().totals()
            node.training.is_waited_for = totals == before and self._holds_others_back()
            model_buffer = node.training.model_buffer
            # Before the run's end, a script that only validates will train on.
            if model_buffer is None or not (node.training.is_waited_for and (is_stalled() or self._is_run_over())):
                since = math.inf
                continue
            since = min(since, loop_time())
            if loop_time() - since >= LATE_S + LATE_STEPS * usual_step_s(model_buffer.header):
                with contextlib.suppress(ExportError, ModelBufferError):  # an export is under way, or memory is short
                    await self._stand_in(model_buffer)

    def _is_run_over(self) -> bool:
        """Return whether this node's script has at most a few steps left to make."""
        node, samples = self._node, self._node.session.samples
        is_trained = node.run_store.is_about_at_target or samples.all_trained or samples.holds_last_samples
        return is_trained or node.early_end.stops_here or node.session.renewal.left_out

    def _holds_others_back(self) -> bool:
        """Return whether other nodes wait for this node's script, and this daemon could end the run without it."""
        node = self._node
        training, session = node.training, node.session
        return (
            node.phase is Phase.TRAINING
            and session.algorithm.gossips
            and training.model_buffer is not None
            and training.has_model
            and training.result is None
            and not (training.awaiting_agreement or training.model_buffer.header.awaited)
            and (session.renewal.left_out or not session.renewal.outdated)
            and (any(session.gossip.holders({Phase.SETTLING, Phase.AGREED})) or session.samples.holds_last_samples)
        )

    async def _stand_in(self, model_buffer: ModelBuffer) -> None:
        """Begin the final averaging with a copy of the script's model, unless the script gets on meanwhile."""
        node, header = self._node, model_buffer.header
        before = model_buffer, header.step, header.loading
        if not await node.training.is_finite():
            node.poison("the model parameters are NaN or infinite")
            return
        async with node.exchange_pause.pause(COPY_LIMIT_S):
            result = await _copy_of(model_buffer)
            header.result_is_fixed = 1  # before `awaited` is read, as `keep_best` sets that and then reads this
            if before != (node.training.model_buffer, header.step, header.loading) or not self._holds_others_back():
                header.result_is_fixed = 0
                result.close()
                return
            self._set_apart(result)
            if header.loading:  # the script has loaded other weights, so this node copies a peer's model
                node.session.renewal.leave_out()
        self._log.notice(
            "the other nodes are done, but this node's script has not reached the end of its training loop. The nodes "
            "agree on the run's model without waiting, and the script gets that model at the end of its loop",
            **{"busy_with": header.busy} if header.busy else {},
        )
        node.session.samples.leave()
        node.run_store.stop()
        node.training.final_digests = None
        self._agreeing = node.tasks.start("finish without the script", self._agree(result))

    async def _agree(self, result: ModelBuffer) -> None:
        """Agree with the other nodes, and write the model file, so that no node has to stay for this one."""
        node = self._node
        await node.session.renewal.before_end(lambda: True)
        try:
            agreed = await agree(node, result)
        except PoisonedError as error:
            node.fail(error)
            return
        self._peer_digests = {member.compared for member in node.session.membership.swim.members()}
        if not node.leaving:
            await node.checkpointing.keep_finished(early=node.run_store.ended_early)
        if not (agreed.apart or node.leaving):
            await node.session.kept_models.copy_all(result.layout)  # the peers stay until this node has finished
            writer = node.checkpointing.final_model_writer
            await writer.write_ahead(node.model_path, agreed)
            node.tasks.start("write the model", writer.write())
            node.enter(Phase.FINISHED)

    def _set_apart(self, result: ModelBuffer) -> None:
        node = self._node
        node.training.result, self._revision = result, node.run.state.target.revision
        node.session.engine.set_model_buffer(result, node.training.own_buffers)
        node.training.command(Command.STOP)
        node.watch.notify()  # a checkpoint may wait for the script's next step

    async def repeat(self, model_buffer: ModelBuffer) -> None:
        """Prepare the result for a script that `serves` has accepted.

        Raises `SchemaMismatchError` or `CheckpointError` if the finished run's checkpoint cannot be loaded.
        """
        node = self._node
        if not node.training.has_model:
            await self._load(model_buffer)
        if node.session.finish.agreed is None and node.run_store.is_finished:
            await self._recall_agreement()
        if node.training.result is None:
            self._set_apart(await _copy_of(model_buffer))
        if node.run_store.is_finished:
            self._written = str(written_path(node.model_path) or "")
            node.enter(Phase.FINISHED)
        model_buffer.header.result_is_fixed = 1
        node.training.command(Command.STOP)
        node.refresh()

    async def _load(self, model_buffer: ModelBuffer) -> None:
        """Load the finished run from its checkpoint. No other node is needed for that, and most have ended."""
        node, restorer = self._node, self._node.checkpointing.restorer
        checkpoint = restorer.newest(model_buffer.layout.schema)
        is_newest = checkpoint is restorer.newest(None)
        if not is_newest:
            restorer.check_model(model_buffer.layout)
        if checkpoint is None or not is_newest or not await restorer.load(checkpoint, model_buffer):
            raise CheckpointError(
                "the run is finished, but its last checkpoint cannot be loaded, so the script cannot run again with "
                f"the run's model. That model is in {written_path(node.model_path)}"
            )
        restore_counters(Origin(checkpoint=checkpoint), node.run_progress(), None)
        node.run_progress().hear(restorer.counters(checkpoint).progress)
        node.run_store.subtract_lost()
        await self._recall_agreement()
        node.training.has_model = True

    async def _recall_agreement(self) -> None:
        """Describe the result of a run that an earlier start has finished. Raises `CheckpointError`."""
        node = self._node
        progress, best = node.run_progress(), await in_thread(self._chosen_model)
        node.session.finish.agreed = Agreed(
            consensus_distance=0.0,
            steps_total=progress.totals().steps,
            samples_total=progress.totals().samples,
            members=1,
            best=best,
            had=node.run.state.had,
        )

    def _chosen_model(self) -> str:
        """Return the file of the best model if the run has ended with one, else nothing. Raises `CheckpointError`."""
        node = self._node
        choice, path = node.run.state.choice, node.session.best_models.path
        if choice is None or not choice.best:
            return ""
        stored = read_best(path, node.run_id)
        if stored is not None and stored.key in choice.keys:
            return str(path.absolute())
        final = node.model_path  # a copy of the best model, which the checkpoint's is not
        if not final.exists():
            raise CheckpointError(
                f"the run is finished, but {path} is missing or has another model, so the script cannot run again with "
                f"the run's best model. Copy that file from another node, or use {written_path(final)}"
            )
        return str(final.absolute())

    async def hand_over(self, model_buffer: ModelBuffer) -> Agreed | None:
        """Put the result into the model buffer of a script that waits in `finish`.

        Returns None if this node has failed. Raises `PoisonedError` if the script's model cannot take the result.
        """
        node = self._node
        if self._agreeing is not None:
            await asyncio.wait({self._agreeing})
        if (agreed := node.session.finish.agreed) is None:
            return None
        await self._copy_into(model_buffer)
        if not await node.training.is_finite():  # no delta mends NaN
            raise PoisonedError(
                "the script's parameters have become NaN or infinite after the run's end. The run's model is not "
                "affected: start this node again, and the script runs with that model"
            )
        if not (self._written or node.leaving):
            self._warn_of_uncompared()
        return replace(agreed, written=self._written)

    async def give_back(self, model_buffer: ModelBuffer) -> None:
        """Copy the result into an attached script's model, as the run has more to train."""
        node = self._node
        if (result := node.training.result) is None:
            return
        if self._agreeing is not None:
            self._agreeing.cancel()
        await self._copy_into(earlier := node.training.earlier_model_buffer or model_buffer)
        node.session.engine.set_model_buffer(earlier, node.training.own_buffers if earlier is model_buffer else ())
        node.training.result, self._agreeing, self._written = None, None, ""
        model_buffer.header.result_is_fixed = 0
        result.close()

    async def _copy_into(self, model_buffer: ModelBuffer) -> None:
        """Set the script's model to the result by deltas, except for the buffers that each node keeps for itself."""
        result, own = self._node.training.result, set(self._node.own_buffers)
        assert result is not None, "the result was set apart"
        for chunk, parts in enumerate(result.layout.parts()):
            delta = _view(result, chunk) - _view(model_buffer, chunk)
            for part in parts:
                if part.ordinal in own:
                    delta[part.at : part.at + part.last - part.first] = 0
            model_buffer.add_delta_in_place(chunk, partial(_add, delta))
            await asyncio.sleep(0)  # let other tasks run

    def _warn_of_uncompared(self) -> None:
        """Warn if a late script has changed tensors that nodes do not average, and no other node has the same."""
        first, last = self._node.training.initial_digests, self._node.training.final_digests
        if first and last and last.digest not in self._peer_digests and (changed := differing_values(last, first)):
            self._log.warning(
                f"the script has changed {join_names(changed)}, which nodes do not average, and has ended too late for "
                "a comparison: this node's model may differ from the other nodes' in these tensors"
            )


async def _copy_of(model_buffer: ModelBuffer) -> ModelBuffer:
    """Return a new model buffer with the same parameters. Raises `ModelBufferError` if memory is short."""
    copy = SharedModelBuffer.create(model_buffer.layout)
    copy.header.step, copy.header.samples = model_buffer.header.step, model_buffer.header.samples
    for chunk in range(len(copy.layout.chunks)):
        copy.live_chunk(chunk)[:] = _view(model_buffer, chunk)
        await asyncio.sleep(0)  # let other tasks run
    return copy


def _view(model_buffer: ModelBuffer, chunk: int) -> Vector:
    start, stop = model_buffer.layout.chunks[chunk]
    return model_buffer.read_view(chunk, np.empty(stop - start, np.float32))


def _add(delta: Vector, received: Vector) -> None:
    np.add(received, delta, out=received)
