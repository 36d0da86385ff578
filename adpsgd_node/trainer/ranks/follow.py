"""The ranks of a node other than 0: they do in each step what rank 0 tells them, and talk to no daemon."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import SupportsFloat

import numpy as np
import torch

from adpsgd_node.errors import AdpsgdError, TrainerError
from adpsgd_node.plane import Layout, StagedPlane
from adpsgd_node.plane.layout import ALIGNMENT
from adpsgd_node.plane.plane import Vector
from adpsgd_node.plane.rank_memory import DRAW_HEAD, WORD_FIELDS, RankMemory
from adpsgd_node.trainer.attach import DaemonConnection
from adpsgd_node.trainer.checkpoint.state import resume
from adpsgd_node.trainer.checkpoint.user_state import UserState
from adpsgd_node.trainer.data.passes import Decide, Draw, Kind
from adpsgd_node.trainer.device.add_deltas import add_deltas
from adpsgd_node.trainer.device.copy_engine import CopyEngine, Ticket
from adpsgd_node.trainer.device.reader import HostReader
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.device.spans import Spans
from adpsgd_node.trainer.device.staged import delta_rows
from adpsgd_node.trainer.device.stepped_reader import MakeEngine
from adpsgd_node.trainer.model.best import take_best
from adpsgd_node.trainer.model.inventory import Inventory
from adpsgd_node.trainer.model.sharded import reshard
from adpsgd_node.trainer.model.unexchanged_saver import UnexchangedSaver
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.progress import Result
from adpsgd_node.trainer.ranks.frozen_rows import FrozenRows
from adpsgd_node.trainer.ranks.group import Group
from adpsgd_node.trainer.ranks.link import WAIT_LIMIT_S, RankLink, meet
from adpsgd_node.trainer.ranks.model_copy import load_copy
from adpsgd_node.trainer.ranks.rank import Rank
from adpsgd_node.trainer.ranks.sharded_replica import ShardedReplica
from adpsgd_node.trainer.ranks.sharded_state import save_part
from adpsgd_node.trainer.ranks.word import DELTAS, LAST, SAVE, read_word
from adpsgd_node.trainer.training import Training
from adpsgd_node.wire.trainer import Agreed, Attach, Attached, FinalConsensus, Go, Ready, Saved


class FollowingReplica(Replica):
    """The exchanged tensors of such a rank, to which it adds the deltas that rank 0 adds."""

    def __init__(self, inventory: Inventory, plane: StagedPlane, memory: RankMemory, reader: int, engine: CopyEngine):
        """plane: an empty one, for its layout. reader: this rank's number. engine: copies from `memory`."""
        super().__init__(inventory, plane)
        self.due = 0
        """Number of deltas that all ranks have added before the coming step."""
        self._memory = memory
        self._reader = reader
        self._engine = engine
        self._spans = Spans(plane.layout)
        self._added = 0
        """Number of deltas that this rank has added."""
        self._copying: deque[tuple[Ticket, int]] = deque()
        """Copies to the device that may still read `memory`, each with the number of deltas up to its end."""
        model_bytes = sum(tensor.nbytes for tensor in self._tensors)
        self._rows = min(memory.deltas.length, delta_rows(plane, model_bytes))
        self._arrivals = torch.zeros(self._rows * self._spans.longest, device=inventory.device)

    def write_initial_values(self) -> None:
        """Write nothing, as rank 0 does that."""

    def bind(self, from_live: bool) -> None:
        """Leave the tensors where they are: they hold the copy of rank 0's."""

    def before_step(self) -> None:
        """Add the deltas that are due. The device waits for their copies, and this thread does not."""
        deltas, longest = self._memory.deltas, self._spans.longest
        if self._added < self.due:
            if self._own:
                self._exclude_reshaped_buffers()
            self._put_back_buffers()
        while self._added < self.due:
            items: dict[int, Vector] = {}
            """The next deltas, by chunk: of one chunk, only one is added at a time."""
            for number in range(self._added, min(self._added + self._rows, self.due)):
                item = deltas.item(number)
                chunk = int(item[:1].view(np.int32)[0])
                if chunk in items:
                    break
                items[chunk] = item[ALIGNMENT:]
            copies = [
                (self._arrivals[row * longest : (row + 1) * longest], torch.from_numpy(delta))
                for row, delta in enumerate(items.values())
            ]
            ticket = self._engine.to_device(copies)
            ticket.follow()
            add_deltas(self._entries, self._tensors, self._spans, self._arrivals, list(items))
            self._added += len(items)
            self._copying.append((ticket, self._added))
        self._release_read()

    def catch_up(self) -> None:
        self.before_step()

    def after_step(self) -> None:
        self._inspect()
        self._release_read()

    def flush(self) -> None:
        """Publish nothing, as rank 0 does that."""

    def load_final_values(self) -> None:
        """Leave the tensors as they are: rank 0 sends its final model."""

    def release(self) -> None:
        self._engine.close()
        self._copying.clear()
        self._arrivals = torch.empty(0, device="cpu")

    def _is_in_place(self, ordinal: int) -> bool:
        entry = self._entries[ordinal]
        return ordinal in self._buffers or entry.current() is entry.tensor

    def _release_read(self) -> None:
        """Free the slots whose deltas are on the device, so that rank 0 can use them again."""
        while self._copying and self._copying[0][0].done():
            self._memory.deltas.release(self._reader, self._copying.popleft()[1])


class Follow(Group):
    """Does what rank 0 tells: waits for its word before each step."""

    def __init__(
        self, rank: Rank, memory: RankMemory, link: RankLink, replica: FollowingReplica | ShardedReplica
    ) -> None:
        super().__init__(rank, memory, link.check_both)
        self.sharded = isinstance(replica, ShardedReplica)
        self._link = link
        self._replica = replica
        self.save_part: Callable[[int], None] = lambda _: None
        """Saves this rank's part of the optimizer state for a request; set by `follow`."""
        self._words = self._drawn = 0
        """Words and batches that this rank has read."""
        self._read_word()

    def before_step(self) -> None:
        """Wait for the word of this step, and act on it."""
        last = self._read_word()
        self.leave_if_told()
        if last:
            raise TrainerError("rank 0 of this script has left the run, so this rank cannot train on")

    def _read_word(self) -> bool:
        """Read the next word; return whether it is the last."""
        words, number = self._memory.words, self._words
        self._wait(lambda: words.written > number, "make a step")
        word = words.item(number)
        read_word(word, self.view)
        self._replica.due, last = int(word[DELTAS]), bool(word[LAST])
        self._words += 1
        if word[SAVE]:
            self.save_part(int(word[SAVE]))
        words.release(self.rank.number, self._words)  # rank 0 sees by that that this rank has saved its part
        return last

    def close(self) -> None:
        self._memory.close()

    def relay(self, key: tuple[int, int], decide: Decide) -> Draw | None:
        """Return the batch that rank 0 has drawn. Those that it alone has looked at are left out."""
        del decide
        draws = self._memory.draws
        while True:
            self._wait(lambda: draws.written > self._drawn, "draw a batch")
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
        if kind in (-1, Kind.VOID):
            read_word(item[-WORD_FIELDS:], self.view)
        spans = tuple(range(*span) for span in item[DRAW_HEAD : DRAW_HEAD + 3 * count].reshape(-1, 3).tolist())
        return None if kind < 0 else Draw(Kind(kind), spans, reached)

    def receive_result(self, model: torch.nn.Module) -> Result:
        """Wait until the run's nodes agree, and load the final model from rank 0."""
        self._link.send(FinalConsensus())
        try:
            agreed = self._link.receive(Agreed, None, meanwhile=self._help_publish)
        except AdpsgdError:
            if self._memory.words.written > self._words:
                self.before_step()  # the last word says why rank 0 has left
            raise
        saved = self._link.receive(Saved, None)
        load_copy(model, self._link.take_descriptors()[0])
        if self.sharded and agreed.best:
            take_best(model, Path(agreed.best), ())
        elif self.sharded:
            self._replica.load_final_values()
        return Result(
            path=Path(saved.path) if saved.path else None,
            consensus_distance=agreed.consensus_distance,
            steps_total=agreed.steps_total,
            samples_total=agreed.samples_total,
            members=agreed.members,
            best=bool(agreed.best),
        )

    def _help_publish(self) -> None:
        """Publish this rank's part of a sharded model, when rank 0 does so after the last step."""
        while self.sharded and self._memory.words.written > self._words:
            if self._read_word():
                self._words -= 1  # the last word is for `receive_result`
                return
            self._replica.before_step()
            self._replica.flush()


class FollowingNode(Node):
    """The node object of such a rank. What concerns the whole node, rank 0 does, and is left out here."""

    def keep_best(self, metric: SupportsFloat, *, greater_is_better: bool = False) -> bool:
        del metric, greater_is_better
        return False

    def end_run(self, *, vote: bool = False) -> None:
        pass

    def withdraw_vote(self) -> None:
        pass

    def _finish(self) -> Result:
        assert isinstance(self._strategy, Follow), "rank 0 has a `LeadingNode`"
        self._hooks.remove()
        reshard(self._training.model)
        return self._strategy.receive_result(self._training.model)


def follow(
    rank: Rank, inventory: Inventory, training: Training, user: UserState, make_engine: MakeEngine
) -> FollowingNode:
    """Join rank 0, which has joined the run or is about to; return this rank's node object.

    Copies rank 0's model, and restores optimizers and other objects from the same file, if it has.
    Raises `TrainerError` if rank 0 ends, or does not call `join` within `WAIT_LIMIT_S`.
    """
    link = meet(rank.meeting, WAIT_LIMIT_S)
    replica: FollowingReplica | ShardedReplica | None = None
    try:
        link.send(Attach(pid=os.getpid(), tensors=inventory.specs))
        attached = link.receive(Attached, None)
        link.watch(attached.daemon_pid)
        training = replace(training, scale_lr=training.scale_lr or attached.scale_lr)
        memory_fd, plane_fd = link.take_descriptors()
        memory, layout = RankMemory.attach(memory_fd), Layout.build(inventory.specs, attached.chunk_bytes)
        plane = StagedPlane.create(layout)  # takes memory only for its header, in which this rank counts its own steps
        with torch.inference_mode(False):  # each step writes to the tensors created here
            replica = _replica(inventory, plane, plane_fd, memory, rank, make_engine)
            if not attached.resumed:
                replica.write_initial_values()
            frozen = FrozenRows(inventory, attached.state_folder)
            link.send(Ready())
            go = link.receive(Go, None)
            unexchanged = UnexchangedSaver(inventory, "")
            restored = resume(go.restore, training, user, unexchanged)
            load_copy(inventory.model, link.take_descriptors()[0])
            frozen.whole()
            frozen.take_back()
            replica.bind(from_live=True)
            if go.donor or (go.adopted and not restored.rates):
                training.copies.took_model()
            connection = DaemonConnection(
                link=link,
                child=None,
                plane=plane,
                step_event=os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC),
                wake_event=os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC),
                attached=replace(attached, state_folder="", frozen=()),  # checkpoints are the business of rank 0
            )
            group = Follow(rank, memory, link, replica)
            group.save_part = partial(save_part, training.optimizers, Path(attached.state_folder))
            return FollowingNode(connection, replica, training, unexchanged, HostReader(), None, user, restored, group)
    except BaseException:
        if replica is not None:
            replica.release()
        link.close()
        raise


def _replica(
    inventory: Inventory, own: StagedPlane, plane_fd: int, memory: RankMemory, rank: Rank, make_engine: MakeEngine
) -> FollowingReplica | ShardedReplica:
    """Return the replica for a model of which this rank has all, or only a part. own: this rank's own, empty plane."""
    if not inventory.is_sharded:
        os.close(plane_fd)
        return FollowingReplica(inventory, own, memory, rank.number, make_engine(memory.delta_memory, inventory.device))
    plane = StagedPlane.attach(plane_fd, own.layout)
    return ShardedReplica(inventory, plane, memory, rank.number, make_engine(plane.slot_memory, inventory.device))
