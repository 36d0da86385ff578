"""Nodes that invite and join by token, on one machine: the token stays secret, and `--fresh` starts the run again."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.run_file import read_run
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.daemon.control.admin import request_checkpoint, request_invitation
from adpsgd_node.net.tls.run_key import new_key, read_keys, write_keys
from support.http_page import page
from support.node_process import COMMAND, PATIENCE_S, NodeProcess, Nodes, trainer
from support.terminal import Terminal

pytestmark = pytest.mark.extended

FAR = "--samples=100000000"


def invite(nodes: Nodes, *options: str) -> NodeProcess:
    return nodes.start("a", "--invite", f"--key-file={nodes.folder / 'run.key'}", *options)


async def join(nodes: Nodes, first: NodeProcess, *options: str) -> tuple[NodeProcess, str]:
    await first.up()
    token = (await request_invitation(first.socket, PATIENCE_S)).split()[0].removeprefix("ADPSGD_JOIN=")
    return nodes.start("b", *options, environment={"ADPSGD_JOIN": token}, fresh=True), token


async def test_token_and_key_are_in_no_file_log_answer_or_command_line_but_the_keys_own(nodes: Nodes) -> None:
    first = invite(nodes, FAR)
    second, token = await join(nodes, first, "--log-format=json", "--log-level=debug")
    await second.training()
    await first.says("adpsgd-node invite")
    seen: dict[object, bytes] = {}
    for node in (first, second):
        status = await node.training()
        await request_checkpoint(node.socket, PATIENCE_S)
        for path in ("/", "/status", "/history", "/explain", "/metrics"):
            seen[node.name, path] = (await page(status.http_address, path)).encode()
        for file in (f"{node.pid}/cmdline", f"{status.trainer_pid}/cmdline", f"{status.trainer_pid}/environ"):
            seen[file] = await asyncio.to_thread(Path("/proc", file).read_bytes)
    for node in (first, second):
        node.process.terminate()
        assert await node.ended() == 0
    seen |= {
        path: path.read_bytes() for top in (nodes.folder, nodes.runtime) for path in top.rglob("*") if path.is_file()
    }
    (key,) = read_keys(nodes.folder / "run.key")
    private = key.private.private_numbers().private_value.to_bytes(32)
    secrets = [token[8:50].encode(), key.pem().splitlines()[3].encode(), private, private.hex().encode()]
    found = {place for place, content in seen.items() if any(secret in content for secret in secrets)}
    assert found == {nodes.folder / "run.key", second.folder / f"run-{key.fingerprint}.key"}


async def test_fresh_starts_again_and_a_machine_with_its_old_command_follows(nodes: Nodes) -> None:
    folders = [f"--output={nodes.folder / name}" for name in "ab"]
    own = f"--checkpoints={nodes.folder / 'scratch'}"
    first = invite(nodes, FAR, folders[0], own)
    second, token = await join(nodes, first, folders[1])
    await second.training()
    address = (await first.training()).self_member.address
    (nodes.folder / "a/notes.txt").write_text("the user's own")

    async def fresh(answer: bytes, **variables: str) -> str:
        command = [COMMAND, "up", "--fresh", "--run=test", folders[0], f"--key-file={nodes.folder / 'run.key'}"]
        variables |= {"XDG_RUNTIME_DIR": str(nodes.runtime)}
        options = ["--name=a", "--listen=127.0.0.1:0", own, "--samples=100", *trainer()]
        ended = await asyncio.to_thread(
            subprocess.run, command + options, input=answer, env=variables, capture_output=True, cwd=nodes.folder
        )
        return f"{ended.returncode} {ended.stderr.decode()}"

    assert "a running node of run 'test' uses" in await fresh(b"y\n")
    assert "--fresh cannot be used with a join token" in await fresh(b"y\n", ADPSGD_JOIN=token)
    for node in (second, first):
        node.process.terminate()
        assert await node.ended() == 0
    assert "nothing was changed" in await fresh(b"")
    assert (await fresh(b"y\n")).startswith("0 ")
    assert read_run(nodes.folder / "a").samples < 1000
    assert list(nodes.folder.glob("scratch/earlier/*/*/manifest.json"))

    first = invite(nodes, FAR, folders[0], own, f"--listen={address}", "--fresh")  # finished, so it does not ask
    await first.training()
    second = nodes.start("b", folders[1], environment={"ADPSGD_JOIN": token})
    await second.training()
    await first.sees("b", MemberState.ALIVE)
    assert list(nodes.folder.glob("b/checkpoints/earlier/*/*/manifest.json"))
    assert (nodes.folder / "a/notes.txt").exists()


async def test_a_token_of_a_replaced_key_is_refused_at_once(nodes: Nodes) -> None:
    first = invite(nodes, FAR)
    await first.up()
    command = await request_invitation(first.socket, PATIENCE_S)
    write_keys(nodes.folder / "run.key", (key := new_key(),), replace=True)
    await first.wait_for(lambda status: key.fingerprint in status.credentials)
    ended = await asyncio.to_thread(
        subprocess.run,
        command,
        shell=True,
        env={"PATH": str(Path(sys.executable).parent), "XDG_RUNTIME_DIR": str(nodes.runtime)},
        capture_output=True,
        cwd=first.folder,
    )
    assert ended.returncode == 4
    assert b"the run does not accept this join token" in ended.stderr


def test_a_terminal_shows_the_token_the_run_and_a_summary_and_the_log_keeps_its_format(nodes: Nodes) -> None:
    script = nodes.folder / "train.py"
    script.write_text(
        "import time, torch\n"
        "model, data = torch.nn.Linear(1, 1), torch.ones(400, 1)\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.01)\n"
        "for epoch in range(3):\n"
        "    for batch in torch.utils.data.DataLoader(data, batch_size=4):\n"
        "        optimizer.zero_grad(), (model(batch).square().mean() + 7).backward(), optimizer.step()\n"
        "        time.sleep(0.012)\n"
        "    print('got', input('more? ') if epoch == 1 else '')\n"
    )
    options = ["--invite", "--auto", "--epochs=3", "--name=a", "--listen=127.0.0.1:0", "train.py"]
    variables = {"XDG_RUNTIME_DIR": str(nodes.runtime), "NO_COLOR": "1"}
    with Terminal([COMMAND, "up", *options], environment=variables, cwd=str(nodes.folder)) as terminal:
        terminal.until("more? ")
        terminal.type("yes\n")
        assert terminal.ended() == 0, terminal.text
    shown, log = terminal.text, (nodes.folder / "runs/default/a/node.log").read_text()
    for words in (
        "ADPSGD_JOIN=adpsgd1-",
        "/3  loss 7",
        "1 machine",
        "got yes",
        "; last loss 7",
        "Training is finished",
    ):
        assert words in shown
    assert shown.partition("got ")[0].count("\n") <= 5
    assert " INFO " not in shown
    assert "[a]" not in shown
    assert " INFO a app: training is finished" in log
    assert "[a] got" in log
    assert "adpsgd1-" not in log
