"""Run a daemon's checkpointing with a fake trainer, run and peer."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE, Manifest, decode_manifest
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.daemon.checkpoint.checkpoint_writer import Overtime
from adpsgd_node.daemon.checkpoint.checkpointing import Checkpointing
from adpsgd_node.daemon.runtime.task import Watch
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.telemetry.metrics import Metrics

LONG_S = 20.0
OWN = NodeId("n0", 5)
PEER = Member(NodeId("n1", 2), Address("10.0.0.2:7400"), 0, MemberState.ALIVE, Phase.TRAINING)


@dataclass
class Bench:
    """One node's checkpointing, and the parts of the node that it reads."""

    checkpointing: Checkpointing
    training: TrainerView
    progress: ProgressCounter
    metrics: Metrics
    watch: Watch
    trainer_there: bool = True
    leaving: bool = False
    refused: str = ""
    """Why peers refuse this node's parameters."""
    peers: list[Member] = field(default_factory=lambda: [PEER])

    @property
    def header(self) -> Any:
        assert self.training.model_buffer is not None
        return self.training.model_buffer.header

    def step(self, count: int = 1) -> None:
        """Simulate steps of the trainer."""
        self.header.step += count
        self.header.samples += 10 * count
        self.progress.merge([ProgressEntry(OWN, self.header.step, self.header.samples)])
        self.watch.notify()

    def write_state(self, text: str) -> None:
        """Write the trainer's part of a checkpoint, as the trainer does when asked."""
        number = self.header.save_state
        (self.checkpointing.trainer_folder / f"state-{number}.pt").write_text(text)
        self.header.state_saved = number
        self.watch.notify()

    async def leave(self, step_s: float, state_s: float) -> str:
        """Begin to leave the run, and ask the trainer for its last state."""
        self.leaving = True
        self.watch.notify()
        return await self.checkpointing.ask_last(step_s, state_s, lambda _: None, Overtime())

    async def asked(self) -> None:
        async with asyncio.timeout(LONG_S):
            while self.header.save_state <= self.header.state_saved:
                await asyncio.sleep(0)  # lets other tasks run

    @asynccontextmanager
    async def answering(self, text: str = "optimizer") -> AsyncIterator[None]:
        """Simulate a trainer that writes its part of a checkpoint as soon as it is asked."""

        async def answer() -> None:
            while True:
                await self.asked()
                self.write_state(text)
                await asyncio.sleep(0)  # lets other tasks run

        task = asyncio.create_task(answer())
        try:
            yield
        finally:
            task.cancel()

    def total(self, outcome: str) -> float:
        for family in text_string_to_metric_families(self.metrics.render().decode()):
            for sample in family.samples:
                if sample.name == "adpsgd_checkpoints_total" and sample.labels == {"outcome": outcome}:
                    return sample.value
        raise AssertionError(outcome)


def manifest_of(checkpoint: Path) -> Manifest:
    return decode_manifest((checkpoint / MANIFEST_FILE).read_bytes())


def drafts(bench: Bench) -> list[Path]:
    return [path for path in bench.checkpointing.trainer_folder.parent.iterdir() if path.name.startswith(".tmp-")]
