"""Run rank 0 of a node: the trainer that talks to the daemon, and tells the other ranks what to do.

For each step, rank 0 publishes a *record* with the run's state and the number of *orders* that are due, such as orders
to add deltas of exchanges. All ranks read the run's state from their *view*, a copy of the last record (see `group`).
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import SupportsFloat

import numpy as np
from torch import nn

from adpsgd_node.core.loop.passes import Batch, Kind
from adpsgd_node.errors import AdpsgdError, ConfigError, ModelError, TrainerError
from adpsgd_node.model_buffer import Command, StagedModelBuffer, TensorSpec, describe_difference
from adpsgd_node.model_buffer.rank_memory import DRAW_HEAD, MAX_SPANS, RECORD_FIELDS, RankMemory
from adpsgd_node.trainer.attach import DaemonConnection
from adpsgd_node.trainer.data.drawing import Decide
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.device.staged import StagedReplica
from adpsgd_node.trainer.model.save import save_model_buffer
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.progress import Result, told_to_leave
from adpsgd_node.trainer.ranks.group import LAST, ORDERS, SAVE, Group, read_record, write_record
from adpsgd_node.trainer.ranks.link import WAIT_LIMIT_S, RankLink, accept, copy_model
from adpsgd_node.trainer.ranks.rank import Rank
from adpsgd_node.trainer.tensors.inventory import Inventory
from adpsgd_node.wire.trainer import Agreed, Attach, Failed, FinalConsensus, Go, Ready, Saved


class Lead(Group):
    """The step strategy of rank 0: tells the other ranks what rank 0 does in each optimizer step.

    It waits for the other ranks only in `join` and `finish`, or if one of them is so far behind that the shared memory
    has no room for a further record or batch.
    """

    def __init__(self, rank: Rank, connection: DaemonConnection, replica: StagedReplica) -> None:
        """Create the memory that the ranks share. Raises `ConfigError` if the algorithm does not support ranks."""
        if connection.attached.algorithm != "ad-psgd":
            raise ConfigError(
                f"--algorithm {connection.attached.algorithm} does not support several ranks in a node: use "
                "--algorithm ad-psgd, or `adpsgd-node up --per-gpu`, which starts a node for each GPU"
            )
        model_buffer = connection.model_buffer
        assert isinstance(model_buffer, StagedModelBuffer), "the model of several ranks is copied to the model buffer"
        super().__init__(
            rank, RankMemory.create(rank.count - 1, model_buffer.slots, replica.rows), connection.link.check
        )
        self.sharded = replica.sharded
        self._connection = connection
        self._model_buffer = model_buffer
        self._replica = replica
        self._others: list[RankLink] = []

    def gather(self, server: socket.socket, inventory: Inventory) -> None:
        """Wait until the other ranks have called `join`, and have written their parts of a sharded model.

        Raises `ModelError` if another rank has another model.
        """
        for arrived in range(1, self.rank.count):
            other = accept(server, self._check, WAIT_LIMIT_S, missing=self.rank.count - arrived)
            self._others.append(other)
            tensors = other.receive(Attach, WAIT_LIMIT_S).tensors
            if tensors != inventory.specs:
                error = ModelError(
                    f"the ranks of this script have different models: {_difference(tensors, inventory.specs)}. Let all "
                    "ranks create the same model"
                )
                other.send(Failed(type(error).__name__, str(error)))
                raise error
            other.send(self._connection.attached, [self._memory.fd, self._model_buffer.fd])
        server.close()
        for other in self._others:
            other.receive(Ready, WAIT_LIMIT_S)

    def start(self, go: Go, model: nn.Module) -> None:
        """Send this rank's model to the other ranks, which then begin to train.

        go: the message by which the daemon has told rank 0 to start.
        """
        fd = copy_model(model)
        try:
            for other in self._others:
                other.send(replace(go, adopted=True), [fd])
        finally:
            os.close(fd)
        self._replica.orders = self._memory.orders  # not earlier: the copied model has all earlier deltas
        self._read_header(0)
        self._publish()

    def before_step(self) -> None:
        """Prepare this step's record from the daemon's header, and begin to save the state if the daemon asks."""
        # Wait for room for three records: that of this step, that of `after_step`, and the last record.
        self._wait(lambda: self._memory.records.room > 2, "make a step")
        self._read_header(self.samples())
        self.leave_if_told()
        records, number = self._memory.records, self._memory.records.written
        self._record[SAVE] = self.save_state(lambda: records.released > number)

    def hear_of_leaving(self) -> None:
        super().hear_of_leaving()
        header, notice = self._model_buffer.header, self._memory.notice
        if not notice[0] and header.command is Command.STOP and told_to_leave(header):
            step, calls = self._calls
            notice[1:] = step, calls + 1, header.exit_code
            notice[0] = 1  # last: from here on the other ranks read the notice

    def apply_deltas(self, replica: Replica) -> None:
        """Add the deltas of exchanges, and publish the record, so that the other ranks add the same deltas and step."""
        replica.before_step()
        self._publish()

    def after_step(self) -> None:
        """If the model is sharded, publish a second record, so that the other ranks copy their rows after the step."""
        if self.sharded:
            self._record[SAVE] = 0
            self._publish()

    def stop(self) -> None:
        """Update the view, as no further step will. For a sharded model, pass on further orders without a step."""
        self._read_header(0)
        if self.sharded:
            self._replica.tell_others = self._publish_if_room

    @contextlib.contextmanager
    def without_steps(self) -> Iterator[None]:
        self._replica.tell_others = self._publish_if_room if self.sharded else None
        try:
            yield
        finally:
            self._replica.tell_others = None

    def close(self) -> None:
        """Publish the last record, from which the other ranks learn whether this node leaves, and disconnect them."""
        if self._memory.fd < 0:
            return
        self._read_header(0)
        self._publish(last=True)
        for other in self._others:
            other.close()
        self._memory.close()

    def relay(self, key: tuple[int, int], decide: Decide) -> Batch | None:
        """Draw a batch, and publish it to the other ranks.

        If there is no batch, or a no-op batch, no step brings a new record. All ranks then update their view from a
        record that is sent with the batch.
        """
        draw, draws = decide(), self._memory.draws
        if draw is None or draw.kind is Kind.NO_OP:
            self._read_header(0)  # the run may be over, which no step would show any more
        spans = () if draw is None else draw.spans
        if len(spans) > MAX_SPANS:
            raise TrainerError(
                f"a batch has more than {MAX_SPANS} ranges of samples: use equal batch sizes on all nodes"
            )
        self._wait(lambda: draws.room > 0, "draw a batch")
        item = draws.next()
        item[:DRAW_HEAD] = (*key, -1 if draw is None else draw.kind, draw.reached if draw else 0, len(spans))
        item[DRAW_HEAD : DRAW_HEAD + 3 * len(spans)] = [
            end for span in spans for end in (span.start, span.stop, span.step)
        ]
        item[-RECORD_FIELDS:] = self._record
        draws.publish()
        return draw

    def conclude(self, model: nn.Module, agreed: Agreed, result: Result) -> None:
        """Give the other ranks the final model, once they have made their last step."""
        fd = copy_model(model)
        try:
            for other in self._others:
                other.receive(FinalConsensus, WAIT_LIMIT_S)
                other.send(agreed, [fd])
                other.send(Saved(str(result.path) if result.path else ""))
        finally:
            os.close(fd)

    def _read_header(self, samples: int) -> None:
        """Make a new record from the daemon's header, and set this rank's view to it.

        samples: the samples of the step that is about to be made, or 0 if there is none.
        """
        self._record = np.zeros(self._memory.records.items.shape[1], np.uint64)
        write_record(self._record, self._model_buffer.header, samples)
        read_record(self._record, self.view)

    def _publish(self, *, last: bool = False) -> None:
        """Publish the current record to the other ranks. `last` means that no further record follows."""
        self._record[ORDERS], self._record[LAST] = self._memory.orders.written, int(last)
        self._memory.records.next()[:] = self._record
        self._memory.records.publish()

    def _publish_if_room(self) -> None:
        """Publish a record, unless a rank is so far behind that only the place kept for the last record is free."""
        if self._memory.records.room > 1:
            self._publish()


class LeadingNode(Node):
    """The node object of rank 0."""

    def keep_best(self, metric: SupportsFloat, *, greater_is_better: bool = False) -> bool:
        assert isinstance(self._strategy, Lead), "rank 0 leads"
        if self._strategy.sharded:
            raise ConfigError(
                "the run's best model cannot be kept if fully_shard (FSDP) has sharded the model among the ranks: "
                "leave out load_best_model_at_end=True, or the call of keep_best(), and save models yourself"
            )
        return super().keep_best(metric, greater_is_better=greater_is_better)

    def leave_if_told(self) -> None:
        assert isinstance(self._strategy, Lead), "rank 0 leads"
        self._strategy.hear_of_leaving()
        super().leave_if_told()

    def _interrupted(self) -> None:
        """Only save the state, without leaving.

        The other ranks get no signal, so all ranks leave together at a later call of `leave_if_told`.
        """
        self._saver.save_interrupted_step()

    def _finish(self) -> Result:
        result = super()._finish()
        assert isinstance(self._strategy, Lead), "rank 0 leads"
        assert self._agreed is not None, "the models agree"
        self._strategy.conclude(self._training.model, self._agreed, result)
        return result

    def _write_model(self, agreed: Agreed) -> Path:
        """Write the final model. A sharded model is written from the model buffer, as no rank has all of it."""
        model_buffer, attached = self._connection.model_buffer, self._connection.attached
        assert isinstance(self._strategy, Lead), "rank 0 leads"
        if not self._strategy.sharded:
            return super()._write_model(agreed)
        assert isinstance(model_buffer, StagedModelBuffer), "as `Lead` has checked"
        return save_model_buffer(self._model_folder, model_buffer, self._frozen.capture(), attached, agreed)


def pass_on(error: AdpsgdError, server: socket.socket, rank: Rank, lead: Lead | None) -> None:
    """Make the `join` of all other ranks raise the error that the daemon has sent to rank 0.

    lead: holds the connections to the ranks that have arrived; None if the error came before it was created.
    """
    others = [] if lead is None else lead._others
    while len(others) < rank.count - 1:
        others.append(accept(server, lambda: None, WAIT_LIMIT_S))
        others[-1].receive(Attach, WAIT_LIMIT_S)
    server.close()  # first, as a rank that joins again must not connect to this socket
    for other in others:
        other.send(Failed(type(error).__name__, str(error)))
        other.close()


def _difference(other: Sequence[TensorSpec], own: Sequence[TensorSpec]) -> str:
    """Describe the first tensor in which another rank's model differs from that of this one, rank 0."""
    return describe_difference(other, own).replace("this script", "another rank").replace("the run", "rank 0")
