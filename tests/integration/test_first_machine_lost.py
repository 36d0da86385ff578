"""A run outlives the machine that has invited the others. The test types only what the nodes print."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
from collections.abc import Sequence

import pytest

from adpsgd_node.checkpoint.model_file import read_metadata
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from adpsgd_node.daemon.control.admin import request_invitation
from adpsgd_node.errors import JoinError
from support.node_process import PATIENCE_S, TRAINER, NodeProcess, Nodes
from support.release_0_3 import SCRIPTS

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

SCRIPT = (str(TRAINER), "--steps-per-s=50")


def start(nodes: Nodes, name: str, *options: str, token: str = "", script: Sequence[str] = SCRIPT) -> NodeProcess:
    """Start a node on a machine of its own, which keeps its files."""
    files = [f"--output={nodes.folder / name}", "--cold-start-timeout=0.1"]
    return nodes.start(name, *files, *options, script=script, environment={"ADPSGD_JOIN": token})


async def token_of(node: NodeProcess) -> str:
    await node.training()
    return (await request_invitation(node.socket, PATIENCE_S)).split()[0].removeprefix("ADPSGD_JOIN=")


def type_printed(nodes: Nodes, ended: NodeProcess, option: str) -> NodeProcess:
    """Type the command with this option from a node's last error, in that node's working directory."""
    (line,) = [line for line in re.findall("`adpsgd-node (up .*?)`", ended.last_error()) if option in line]
    line = line.replace("<arguments>", shlex.join(SCRIPT[1:]))
    command, variables = ["-m", "adpsgd_cli", *shlex.split(line)], {"XDG_RUNTIME_DIR": str(nodes.runtime)}
    process = nodes.fork_daemon(command, SCRIPT, ended.folder, variables)
    return NodeProcess(ended.name, ended.run, ended.folder, ended.runtime, process)


async def stop(node: NodeProcess) -> None:
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()


@pytest.mark.slow
@pytest.mark.parametrize("longer", ["a", "b"])
async def test_the_models_of_two_starts_are_never_averaged(nodes: Nodes, longer: str) -> None:
    options = "--samples=100000000", "--checkpoint-interval=0"
    words = str(SCRIPTS / "train.py"), "--log=LOG", "--step-ms=20"  # the numpy trainer cannot load a whole model
    address = (await (first := start(nodes, "a", *options, script=words)).training()).self_member.address
    second = start(nodes, "b", *options, f"--seeds={address}", script=words)
    await second.training()
    first.signal(signal.SIGKILL)
    await first.ended()
    shutil.rmtree(nodes.folder / "a", ignore_errors=True)
    await second.sees("a", MemberState.DEAD)
    trained = (await second.up()).samples_total
    script = int(re.findall(r"script started. pid=(\d+)", second.text())[-1])
    second.signal(signal.SIGSTOP)
    os.kill(script, signal.SIGSTOP)
    first = start(nodes, "a", *options, f"--listen={address}", script=words)
    await first.wait_for(lambda status: status.samples_total > (3 * trained if longer == "a" else 0))
    os.kill(script, signal.SIGCONT)
    second.signal(signal.SIGCONT)
    copying, keeping = (second, first) if longer == "a" else (first, second)
    await copying.says(f"this node copies the model of {keeping.name}")
    await first.wait_for(lambda status: status.exchanges_initiated > 3)
    assert "this node copies the model" not in keeping.text()


async def test_the_run_goes_on_and_ends_without_its_first_machine(nodes: Nodes) -> None:
    first = start(nodes, "a", "--invite", "--samples=100000000")
    token = await token_of(first)
    second, third = start(nodes, "b", token=token), start(nodes, "c", token=token)
    await second.training()
    await third.training()
    await second.sees("c", MemberState.ALIVE)
    first.signal(signal.SIGKILL)
    await first.ended()
    shutil.rmtree(nodes.folder / "a", ignore_errors=True)

    await stop(second)
    second = start(nodes, "b", token=token)  # only its checkpoint leads to the third machine
    await second.training()
    assert "starting from the parameters of another node" in second.text()

    await stop(third)
    trained = (await second.up()).samples_total
    await stop(second)
    second = start(nodes, "b", "--join-timeout=1", token=token)
    assert await second.ended() == JoinError.exit_code
    second = type_printed(nodes, second, "--invite")
    status = await second.training()
    assert status.samples_total >= trained
    assert "resuming from a checkpoint" in second.text()

    fourth = start(nodes, "d", f"--seeds={status.self_member.address}", token=token)
    await fourth.training()
    await second.end_run_soon()
    assert [await second.ended(), await fourth.ended()] == [0, 0]
    assert int(read_metadata(nodes.folder / "d/model.safetensors")["samples"]) > trained
