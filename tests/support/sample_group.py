"""Run the sample sharing of several daemons on the in-memory network, each with a trainer that steps."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.daemon.samples import SampleSharing
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.model_buffer.header import Command
from adpsgd_node.net.transport import Method
from adpsgd_node.trainer.data.assigned_samples import AssignedSamples
from support.memory_net.network import MemoryNetwork

__all__ = ["SampleGroup", "SamplingNode"]

BATCH = 8
IDLE_S = 0.01
"""Pause of a trainer that finds no samples."""


class SampleGroup:
    """All nodes of a run over one data set, which train `passes` times on it."""

    def __init__(self, size: int, passes: int = 1, seed: int = 0, repeats: int = 1) -> None:
        """repeats: batches that must stay on one node."""
        self.group = repeats * BATCH
        self.size = size
        self.target = passes * size
        self.network = MemoryNetwork(seed)
        self.progress = ProgressCounter()
        self.nodes: dict[str, SamplingNode] = {}

    @property
    def trained(self) -> Counter[int]:
        """How often each sample was trained on."""
        return Counter(sample for node in self.nodes.values() for sample in node.trained)

    @property
    def total(self) -> int:
        """Samples of all steps."""
        return sum(len(node.positions) for node in self.nodes.values())

    @property
    def counted(self) -> int:
        """The run's progress, as the nodes have announced it."""
        return self.progress.totals().samples

    async def add(self, name: str, step_s: float, **options: Any) -> SamplingNode:
        """Start a node whose steps take `step_s`. options: of `SamplingNode`."""
        node = self.nodes[name] = SamplingNode(self, name, step_s, founder=not self.nodes, **options)
        await node.transport.serve({Method.SHARE: node.answer}, {})
        node.run()
        return node

    async def end(self) -> None:
        """Wait until all trainers have stopped, then stop the nodes."""
        await asyncio.gather(*(node.training_task for node in self.nodes.values()), return_exceptions=True)
        for node in self.nodes.values():
            await node.stop()


class SamplingNode:
    """The sharing of one node, with what it needs of its daemon."""

    def __init__(
        self,
        group: SampleGroup,
        name: str,
        step_s: float,
        *,
        founder: bool,
        outbound_only: bool = False,
        answer_s: float = 0.0,
    ) -> None:
        """Create the node.

        outbound_only: other nodes cannot call it.
        answer_s: how long each call occupies its daemon, whether the caller still waits or not.
        """
        self._answer_s, self._answering = answer_s, asyncio.Lock()
        address = Address(f"{name}:1")
        self.member = Member(NodeId(name, 1), address, 0, MemberState.ALIVE, Phase.TRAINING, outbound_only)
        self.step_s = step_s
        self.positions: list[int] = []
        """Those of the run that it has trained."""
        self.idle_s = 0.0
        """Time without a position to train, from its first one on."""
        self._rests = False
        self.transport = group.network.transport(address)
        self._group = group
        self._training = TrainerView(64)
        self.model_buffer, _ = self._training.attach((TensorSpec("w", (4,), "float32", Segment.PARAMETERS),))
        self._training.has_model = True
        self.tasks = Tasks(self._fault)
        self.sharing = SampleSharing(
            self.member.id,
            RunId("run"),
            self.transport,
            self,  # type: ignore[arg-type]  # the part of MembershipIo that it uses
            self.tasks,
            random.Random(name),
            self._training,
            lambda: group.target,
            run=Run(),
            enabled=True,
        )
        self.sharing.founder = founder
        self.swim = SimpleNamespace(progress=group.progress)

    @property
    def trained(self) -> list[int]:
        return [position % self._group.size for position in self.positions]

    async def answer(self, data: bytes) -> bytes:
        if self._answer_s:
            async with self._answering:
                await asyncio.sleep(self._answer_s)
        return await self.sharing.answer(data)

    def rest(self) -> None:
        """Train no more after this step, as in a pass without steps."""
        self._rests = True

    async def hang(self, seconds: float) -> None:
        """Make the daemon ignore its trainer for a while."""
        self._training.has_model = False
        await asyncio.sleep(seconds)
        self._training.has_model = True

    def peers(self) -> list[Member]:
        return [node.member for node in self._group.nodes.values() if node is not self and node.member.live]

    def address_of(self, node: NodeId) -> Address | None:
        return next((member.address for member in self.peers() if member.id == node), None)

    def run(self) -> None:
        """Start a script."""
        self.training_task = asyncio.create_task(self._train(self.sharing))

    async def restart(self) -> None:
        """End the script in mid-step, and start another one."""
        self.training_task.cancel()
        await asyncio.wait([self.training_task])
        self.sharing.script_ended()
        self.run()

    def crash(self) -> None:
        """End the node as SIGKILL does; the others notice it at once."""
        self.member = replace(self.member, state=MemberState.DEAD)
        self.training_task.cancel()
        self._group.network.crash(self.member.address)
        self.sharing.close()
        self.tasks_end = asyncio.create_task(self.tasks.cancel())

    def leave(self) -> None:
        """Stop training, and leave the rest to others."""
        self.training_task.cancel()
        self.sharing.leave()

    async def stop(self) -> None:
        self.sharing.close()
        await self.tasks.cancel()
        await self.transport.close(grace_s=0.0)

    async def _train(self, sharing: SampleSharing) -> None:
        header = self.model_buffer.header
        samples = AssignedSamples(header.assigned)
        header.assigned.want(self._group.size, 0 if self._rests else BATCH, self._group.group)
        sharing.follow()
        while header.command is not Command.STOP and self._group.counted < self._group.target:
            if self._rests:
                samples.release()
                header.assigned.want(self._group.size, 0)
                sharing.follow()
            joined = header.assigned.range(0) is not None
            if self._rests or not joined or samples.first() is None:  # a wait would stop the event loop
                self.idle_s += IDLE_S * joined
                await asyncio.sleep(IDLE_S)
                continue
            batch = samples.take(BATCH)
            await asyncio.sleep(self.step_s)
            self.positions += batch
            samples.use([batch])
            header.step += 1
            header.samples += len(batch)
            self._group.progress.merge([ProgressEntry(self.member.id, header.step, sharing.counters().samples)])
            header.step_seconds[header.step % len(header.step_seconds)] = self.step_s
            sharing.follow()

    @staticmethod
    def _fault(name: str, error: BaseException) -> None:
        raise AssertionError(name) from error
