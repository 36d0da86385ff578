"""What several tests of the daemon start from."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from adpsgd_node.core.run.progress import ProgressCounter
from adpsgd_node.daemon.checkpoint.checkpoint_writer import ModelContext
from adpsgd_node.daemon.checkpoint.checkpointing import Checkpointing
from adpsgd_node.daemon.config.settings import CheckpointConfig
from adpsgd_node.daemon.runtime.task import Watch
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.model_buffer import TrainerState
from adpsgd_node.telemetry.metrics import Metrics
from support.checkpoint_bench import OWN, Bench
from support.checkpoints import LAYOUT, RUN, SPECS


@pytest.fixture
async def make(tmp_path: Path) -> AsyncIterator[Callable[..., Bench]]:
    made: list[Bench] = []

    def make_one(interval_s: float = 0.0, keep: int = 2, value: float = 1.0, max_shard_bytes: int = 0) -> Bench:
        for bench in made:
            bench.checkpointing.close()  # the life before
        training = TrainerView(LAYOUT.chunk_bytes)
        model_buffer, _ = training.attach(SPECS)
        model_buffer.live[:] = value
        model_buffer.header.trainer_state = TrainerState.STEPPING
        training.has_model = True
        watch, progress = Watch(), ProgressCounter(owner=OWN)
        bench = Bench(None, training, progress, Metrics(version="1"), watch)  # type: ignore[arg-type]
        context = ModelContext(
            identity=lambda: OWN,
            run_id=RUN,
            training=training,
            why_unusable=lambda: training.poison or bench.refused,
            progress=lambda: progress,
            peers=lambda: bench.peers,
            attached=lambda: bench.trainer_there,
            leaving=lambda: bench.leaving,
            watch=watch,
            max_shard_bytes=max_shard_bytes,
        )
        config = CheckpointConfig(checkpoint_interval_s=interval_s, checkpoint_keep=keep)
        bench.checkpointing = Checkpointing(config, tmp_path, context, bench.metrics)
        bench.checkpointing.open(asyncio.get_running_loop().time())
        made.append(bench)
        return bench

    yield make_one
    for bench in made:
        bench.checkpointing.close()
