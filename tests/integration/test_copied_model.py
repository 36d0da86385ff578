"""Nodes whose model is copied to and from the model buffer, as it is from a GPU: here as its dtype is not float32."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.manifest import decode_manifest
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support import torch_trainer
from support.node_process import NodeProcess, Nodes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SCRIPT = Path(torch_trainer.__file__)


async def start(nodes: Nodes, *options: str, dtype: str = "bfloat16", pause_s: float = 0.005) -> list[NodeProcess]:
    group: list[NodeProcess] = []
    for number in range(2):
        seeds = [(await group[0].up()).self_member.address] if group else []
        flags = [str(SCRIPT), "--log=LOG", f"--seed={number}", f"--dtype={dtype}", f"--pause-s={pause_s}"]
        group.append(nodes.start(f"n{number}", *options, script=flags, seeds=seeds))
    return group


async def test_a_killed_script_goes_on_from_what_it_had_published(nodes: Nodes) -> None:
    first, second = await start(nodes, "--samples=100000000", "--checkpoint-interval=2")
    await second.training()
    status = await first.wait_for(lambda s: s.step > 300 and s.exchanges_initiated > 20, "300 steps")
    os.kill(status.trainer_pid, signal.SIGKILL)
    again = await first.wait_for(lambda s: s.trainer_restarts == 1 and s.step > 0 and s.trainer_pid, "the next script")
    await first.wait_for(lambda s: s.step > again.step + 20, "its steps")
    steps = first.events("step")
    pids = [number for number, entry in enumerate(steps[1:], 1) if entry["step"] <= steps[number - 1]["step"]]
    assert len(pids) <= 1
    untrained, restarted = (entry["wrong"] for entry in first.events("joined"))
    assert restarted < 0.5 * untrained, "it began from the start"

    first.signal(signal.SIGTERM)
    assert await first.ended() == UNFINISHED_EXIT_CODE, first.text()
    newest = decode_manifest((max((first.folder / "out" / "checkpoints").glob("0*")) / "manifest.json").read_bytes())
    assert newest.reason == "drain"
    assert newest.step >= again.step
