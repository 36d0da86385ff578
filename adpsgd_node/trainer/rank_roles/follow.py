"""Run a rank other than 0: in each step it does what rank 0 tells it, and it sends nothing to the daemon.

Before each step, rank 0 publishes a *record* with the run's state (see `group`). The record also says which *orders*
are due. An order tells a rank to add deltas of exchanges to its model, or to copy chunks of its model to the model
buffer. Both go through *slots*: places in the model buffer that hold one chunk each.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import SupportsFloat

import torch

from adpsgd_node.core.loop.passes import Batch, Kind
from adpsgd_node.errors import AdpsgdError, TrainerError
from adpsgd_node.model_buffer import Layout, StagedModelBuffer
from adpsgd_node.model_buffer.rank_memory import DRAW_HEAD, RECORD_FIELDS, RankMemory
from adpsgd_node.trainer.attach import DaemonConnection
from adpsgd_node.trainer.checkpoint.state import resume
from adpsgd_node.trainer.checkpoint.user_state import UserState
from adpsgd_node.trainer.data.drawing import Decide
from adpsgd_node.trainer.device.copy_engine import CopyEngine, Ticket
from adpsgd_node.trainer.device.copying import CopyingReplica, Order
from adpsgd_node.trainer.device.engine_group import engine_for
from adpsgd_node.trainer.device.reader import HostReader, MakeEngine
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.model.save import take_best
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.progress import Result, result_of
from adpsgd_node.trainer.random_numbers.seeds import RunSeed
from adpsgd_node.trainer.ranks.group import LAST, ORDERS, SAVE, Group, read_record
from adpsgd_node.trainer.ranks.link import WAIT_LIMIT_S, RankLink, load_copy, meet
from adpsgd_node.trainer.ranks.rank import Rank
from adpsgd_node.trainer.ranks.sharded_state import FrozenRows, save_part
from adpsgd_node.trainer.tensors.inventory import Inventory
from adpsgd_node.trainer.tensors.sharded import reshard
from adpsgd_node.trainer.training import Training
from adpsgd_node.wire.trainer import Agreed, Attach, Attached, FinalConsensus, Go, Ready, Saved


class FollowingReplica(CopyingReplica):
    """The exchanged tensors of a rank other than 0, on which the rank carries out the orders of rank 0."""

    def __init__(
        self, inventory: Inventory, model_buffer: StagedModelBuffer, memory: RankMemory, rank: int, engine: CopyEngine
    ):
        """Follow the orders in `memory`.

        rank: this rank's number.
        engine: copies from and to the model buffer.
        """
        super().__init__(inventory, model_buffer, engine, memory.rows, rank)
        self.due = 0
        """Number of orders, counted from the start, that all ranks must carry out before they go on."""
        self._orders = memory.orders
        self._begun = 0
        """Number of orders that this rank has begun to carry out."""
        self._under_way: deque[tuple[Ticket, int]] = deque()
        """Copies that may still use the model buffer's slots, each with the number of orders that are done once the
        copy is complete."""
        self._leaving: list[Ticket] = []
        """Copies to the model buffer that may still read the model or the staging memory. The next deltas change both,
        so they must wait for these copies."""
        self._summed: frozenset[int] = frozenset()
        """The last result of `_add_deltas`: the indices of the tensors whose fp32 sums are in the staging memory."""

    def bind(self, from_live: bool) -> None:
        """Load this rank's part of the model from the model buffer's array `live`, if `from_live` is set.

        Otherwise the tensors stay as they are, because they already hold a copy of rank 0's model.
        """
        if from_live:
            self._load(self._model_buffer.live_chunk)

    def before_step(self) -> None:
        """Carry out the orders that are due. The device's stream waits for the copies, but this thread does not."""
        if self._begun < self.due:
            self._check_replaced()
        while self._begun < self.due:
            order, count, _ = self._orders.item(self._begun).tolist()
            slots = [int(self._orders.item(self._begun + number)[-1]) for number in range(count)]
            if order == Order.ADD:
                while self._leaving:
                    self._leaving.pop().follow()
                ticket = self._copy_deltas(slots)
                ticket.follow()
                self._summed = self._add_deltas(self._chunks_of(slots))
            else:
                ticket = self._copy_chunks(slots, self._summed if order == Order.PUBLISH_SUMS else ())
                self._leaving = [*(earlier for earlier in self._leaving if not earlier.done()), ticket]
            self._begun += count
            self._under_way.append((ticket, self._begun))
        self.count_published()

    def catch_up(self) -> None:
        self.before_step()

    def after_step(self) -> None:
        self._inspect()
        self.count_published()

    def count_published(self) -> None:
        """Report to rank 0 which orders this rank has carried out, so that their slots can be used again."""
        while self._under_way and not self._engine.capturing() and self._under_way[0][0].done():
            self._orders.release(self._rank, self._under_way.popleft()[1])

    def flush(self) -> None:
        """Wait until the copies of all orders so far are complete."""
        for ticket, _ in self._under_way:
            ticket.wait()
        self.count_published()

    def load_agreed_model(self) -> None:
        self.flush()
        super().load_agreed_model()

    def release(self) -> None:
        self._under_way.clear()
        self._leaving.clear()
        super().release()


class Follow(Group):
    """The step strategy of a rank other than 0: before each step, it waits for rank 0's record and acts on it."""

    def __init__(self, rank: Rank, memory: RankMemory, link: RankLink, replica: FollowingReplica) -> None:
        super().__init__(rank, memory, link.check_both)
        self.sharded = replica.sharded
        self._link = link
        self._replica = replica
        self.save_part: Callable[[int], None] = lambda _: None
        """Saves this rank's part of the optimizer state, given the number of the daemon's request; set by `follow`."""
        self._records = self._drawn = 0
        """`_records` counts the records that this rank has read, and `_drawn` counts the batches."""
        self._meanwhile: Callable[[], None] | None = None
        """Called while this rank waits for a decision of rank 0; see `without_steps`."""
        self._read_record()

    def before_step(self) -> None:
        """Wait for the record of this step, and act on it."""
        last = self._read_record()
        self.leave_if_told()
        if last:
            raise TrainerError("rank 0 of this script has left the run, so this rank cannot train on")

    def after_step(self) -> None:
        """If the model is sharded, publish this rank's rows of the chunks that rank 0 has published after this step."""
        if self.sharded:
            self._carry_out_record()

    def _carry_out_record(self) -> bool:
        """Read a record that belongs to no step's beginning, carry out its orders, and return True.

        If it is the last record, return False, and leave the record to be read again.
        """
        if self._read_record():
            self._records -= 1
            return False
        self._replica.before_step()
        return True

    def _read_record(self) -> bool:
        """Wait for the next record, update the view, and save state if asked to; return whether it is the last."""
        records, number = self._memory.records, self._records
        self._wait(lambda: records.written > number, "make a step")
        record = records.item(number)
        read_record(record, self.view)
        self._replica.due, last = int(record[ORDERS]), bool(record[LAST])
        self._records += 1
        if record[SAVE]:
            self.save_part(int(record[SAVE]))
        records.release(self.rank.number, self._records)  # also tells rank 0 that this rank has saved its part
        return last

    def close(self) -> None:
        self._memory.close()

    def relay(self, key: tuple[int, int], decide: Decide) -> Batch | None:
        """Return the batch that rank 0 has drawn for `key`. Batches that only rank 0 has asked for are skipped."""
        del decide
        draws = self._memory.draws
        while True:
            self._wait(self._has_draw, "draw a batch")
            item = draws.item(self._drawn).copy()
            self._drawn += 1
            draws.release(self.rank.number, self._drawn)
            *of, kind, reached, count = item[:DRAW_HEAD].tolist()
            if tuple(of) == key:
                break
            if of[0] > key[0] + 1:
                raise TrainerError(
                    f"rank 0 has begun training pass {of[0] + 1}, and this rank pass {key[0] + 1}: let all ranks "
                    "iterate over the same loaders, in the same order"
                )
        # -1 means that there is no batch. Then, as for a no-op batch, no step brings a record, so the item has one.
        if kind in (-1, Kind.NO_OP):
            read_record(item[-RECORD_FIELDS:], self.view)
        spans = tuple(range(*span) for span in item[DRAW_HEAD : DRAW_HEAD + 3 * count].reshape(-1, 3).tolist())
        return None if kind < 0 else Batch(Kind(kind), spans, reached)

    def _has_draw(self) -> bool:
        if self._meanwhile is not None:
            self._meanwhile()
        return self._memory.draws.written > self._drawn

    def receive_result(self, model: torch.nn.Module) -> Result:
        """Wait until the run's nodes agree, and load the final model from rank 0."""
        self._link.send(FinalConsensus())
        try:
            agreed = self._link.receive(Agreed, None, meanwhile=self._help_publish)
        except AdpsgdError:
            if self._memory.records.written > self._records:
                self.before_step()  # the last record says why rank 0 has left
            raise
        saved = self._link.receive(Saved, None)
        load_copy(model, self._link.take_descriptors()[0])
        if self.sharded and agreed.best:
            take_best(model, Path(agreed.best), ())
        elif self.sharded:
            self._replica.load_final_values()
        return result_of(agreed, Path(saved.path) if saved.path else None)

    @contextlib.contextmanager
    def without_steps(self) -> Iterator[None]:
        self._meanwhile = self._help_publish
        try:
            yield
        finally:
            self._meanwhile = None
        self._help_publish()  # the next record must be that of the next step

    def _help_publish(self) -> None:
        """Publish this rank's part of a sharded model whenever rank 0 publishes its own without a step."""
        while self.sharded and self._memory.records.written > self._records and self._carry_out_record():
            self._replica.flush()


class FollowingNode(Node):
    """The node object of a rank other than 0. Calls that concern the whole node do nothing: rank 0 serves them."""

    def keep_best(self, metric: SupportsFloat, *, greater_is_better: bool = False) -> bool:
        del metric, greater_is_better
        self._keeps_best = True
        return False

    def end_run(self, *, vote: bool = False) -> None:
        pass

    def withdraw_vote(self) -> None:
        pass

    def leave_if_told(self) -> None:
        assert isinstance(self._strategy, Follow), "rank 0 has a `LeadingNode`"
        self._strategy.hear_of_leaving()
        super().leave_if_told()

    def _finish(self) -> Result:
        assert isinstance(self._strategy, Follow), "rank 0 has a `LeadingNode`"
        self._hooks.remove()
        reshard(self._training.model)
        return self._strategy.receive_result(self._training.model)


def follow(
    rank: Rank, inventory: Inventory, training: Training, user: UserState, make_engine: MakeEngine
) -> FollowingNode:
    """Connect to rank 0, which has joined the run or is about to, and return this rank's node object.

    Copies rank 0's model. If rank 0 has restored its optimizers and other objects from a checkpoint, this rank restores
    them from the same file. Raises `TrainerError` if rank 0 ends, or does not call `join` within `WAIT_LIMIT_S`.
    """
    link = meet(rank.meeting, WAIT_LIMIT_S)
    replica: FollowingReplica | None = None
    try:
        link.send(Attach(pid=os.getpid(), tensors=inventory.specs))
        attached = link.receive(Attached, None)
        link.watch(attached.daemon_pid)
        training = replace(
            training, scale_lr=training.scale_lr or attached.scale_lr, repeat_calls=attached.repeat_calls
        )
        memory_fd, model_buffer_fd = link.take_descriptors()
        memory, layout = RankMemory.attach(memory_fd), Layout.build(inventory.specs, attached.chunk_bytes)
        model_buffer = StagedModelBuffer.attach(model_buffer_fd, layout)
        model_buffer.close()  # only its descriptor: the memory stays mapped
        with torch.inference_mode(False):  # each step writes to the tensors created here
            engine = engine_for(model_buffer.slot_memory, inventory.devices, make_engine)
            replica = FollowingReplica(inventory, model_buffer, memory, rank.number, engine)
            if not attached.resumed:
                replica.write_initial_values()
            frozen_rows = FrozenRows(inventory, attached.state_folder)
            link.send(Ready())
            go = link.receive(Go, None)
            frozen = FrozenSaver(inventory, "")
            restored = resume(go.restore, training, user, frozen, from_save=bool(go.saved_epochs)).with_origin(go)
            load_copy(inventory.model, link.take_descriptors()[0])
            frozen_rows.whole()
            frozen_rows.take_back()
            replica.bind(from_live=replica.sharded)
            if go.donor or (go.adopted and not restored.rates):
                training.copies.took_model()
            connection = DaemonConnection(
                link=link,
                child=None,
                # A private model buffer, whose header counts this rank's own steps. Only the header takes memory.
                model_buffer=StagedModelBuffer.create(layout),
                step_event=os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC),
                wake_event=os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC),
                attached=replace(attached, state_folder="", frozen=()),  # only rank 0 writes checkpoints
            )
            group = Follow(rank, memory, link, replica)
            group.run_seed = RunSeed(
                model_buffer.header.assigned, None, link.check_both, lambda: model_buffer.header.stopping
            )
            group.save_part = partial(save_part, training.optimizers, Path(attached.state_folder))
            return FollowingNode(connection, replica, training, frozen, HostReader(), None, user, restored, group)
    except BaseException:
        if replica is not None:
            replica.release()
        link.close()
        raise
