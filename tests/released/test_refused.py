"""A real node of version 0.8.0 has protocol 1. It and ours refuse each other, and an upgrade loses nothing."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE, decode_manifest
from adpsgd_node.core.joining.mismatch import UPGRADE
from adpsgd_node.errors import RunMismatchError
from adpsgd_node.ids import RELEASE
from support.node_process import COMMAND, PATIENCE_S, NodeProcess, Nodes, trainer
from support.patience import on_clock
from support.released import TRAINER, released_program

COMMIT = "cfa86fa6"
OF_EACH_START = ("boot", "command.txt", "node.log", "lock", ".lease-*", ".address")
"""Files in the output folder that hold nothing of the training."""


def path_of_release(nodes: Nodes) -> str:
    """Return the PYTHONPATH of the release, which reads its version from the installed metadata."""
    (metadata := nodes.folder / "installed/adpsgd_node-0.8.0.dist-info").mkdir(parents=True, exist_ok=True)
    (metadata / "METADATA").write_text("Name: adpsgd-node\nVersion: 0.8.0\n")
    return f"{released_program(COMMIT)}:{metadata.parent}"


def start(nodes: Nodes, name: str, *, released: bool, seeds: Sequence[str] = ()) -> NodeProcess:
    program = released_program(COMMIT)
    return nodes.start(
        name,
        "--samples=100000000",
        f"--output={nodes.folder / name}",
        script=[*([str(program / TRAINER), "--log=LOG"] if released else trainer()), "--steps-per-s=30"],
        seeds=seeds,
        environment={"PYTHONPATH": path_of_release(nodes)} if released else {},
    )


async def address_of(node: NodeProcess) -> str:
    return (await node.wait_for(lambda status: status.step > 10, "its steps")).self_member.address


async def stop(node: NodeProcess) -> None:
    node.signal(signal.SIGTERM)
    await node.ended()


def stored(folder: Path) -> dict[Path, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return {path: path.read_bytes() for path in files if not any(map(path.match, OF_EACH_START))}


async def is_refused(node: NodeProcess, folder: Path, before: dict[Path, bytes]) -> None:
    assert await node.ended() == RunMismatchError.exit_code, node.text()
    for words in (f"adpsgd-node {RELEASE} (protocol", UPGRADE, "scale the StatefulSet to 0"):
        assert words in node.text()
    assert not node.events("step")
    assert stored(folder) == before


async def trains_on_alone(node: NodeProcess) -> None:
    step = (await node.status()).step
    status = await node.wait_for(lambda status: status.step > step + 10, "further steps")
    assert [entry.member.name for entry in status.members if entry.member.live] == [node.name]


async def test_nodes_are_refused_in_both_directions_until_all_are_upgraded(nodes: Nodes) -> None:
    old_a = start(nodes, "a", released=True)
    seeds = [await address_of(old_a)]
    await address_of(old_b := start(nodes, "b", released=True, seeds=seeds))
    await stop(old_b)
    folder = nodes.folder / "b"
    before = stored(folder)

    # As in a rolling update. Without seeds, as on a first machine, the node meets the member in its checkpoint.
    for given in (seeds, []):
        await is_refused(start(nodes, "b", released=False, seeds=given), folder, before)
    await trains_on_alone(old_a)

    await stop(old_a)
    trained = decode_manifest(max(nodes.folder.glob(f"a/checkpoints/*/{MANIFEST_FILE}")).read_bytes()).run_samples
    new_a = start(nodes, "a", released=False)
    seeds = [(await new_a.up()).self_member.address]
    await is_refused(start(nodes, "b", released=True, seeds=seeds), folder, before)
    await new_a.says(UPGRADE)

    await address_of(new_b := start(nodes, "b", released=False, seeds=seeds))
    assert "resuming from a checkpoint" in new_a.text()
    assert (await new_b.status()).samples_total > trained

    await stop(new_b)
    await is_refused(start(nodes, "c", released=True, seeds=seeds), nodes.folder / "none", {})
    await trains_on_alone(new_a)


def command(nodes: Nodes, *words: str) -> tuple[int, str]:
    """Type a command of ours; return its exit code and output."""
    done = subprocess.run(
        [COMMAND, *words],
        env=os.environ | {"XDG_RUNTIME_DIR": str(nodes.runtime)},
        cwd=nodes.folder,
        capture_output=True,
        text=True,
        timeout=on_clock(PATIENCE_S),
        check=False,
    )
    return done.returncode, " ".join((done.stdout + done.stderr).split())


async def test_commands_name_both_releases_and_can_stop_the_node(nodes: Nodes) -> None:
    old = start(nodes, "a", released=True)
    address, both = await address_of(old), f"runs adpsgd-node 0.8.0, but this command is of adpsgd-node {RELEASE}"
    for words in (["status"], ["checkpoint", "a"], ["status", f"--url={(await old.status()).http_address}"]):
        code, output = command(nodes, *words)
        assert (code, both in output) == (1, True), output
    assert "`adpsgd-node drain a --run test` stops that node" in command(nodes, "explain")[1]
    assert UPGRADE in command(nodes, "doctor", "--run=test", "--listen=127.0.0.1:0", f"--seeds={address}")[1]

    code, output = command(nodes, "drain")
    assert (code, both in output, "a of run test has left" in output) == (0, True, True), output
    assert list(nodes.folder.glob(f"a/checkpoints/*/{MANIFEST_FILE}"))


async def test_a_script_that_starts_after_the_upgrade_says_that_its_node_has_another_release(nodes: Nodes) -> None:
    path, *arguments = trainer()
    (script := nodes.folder / "upgraded.py").write_text(
        f"import runpy, sys\nsys.path.remove({str(released_program(COMMIT))!r})\n"
        f"runpy.run_path({path!r}, run_name='__main__')\n"
    )
    old = nodes.start("a", script=[str(script), *arguments], environment={"PYTHONPATH": path_of_release(nodes)})
    await old.says(f"One runs adpsgd-node {RELEASE}, the other another release")
    assert not old.events("step")
