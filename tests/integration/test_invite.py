"""Nodes come to one run by what they print, such as a token, which stays secret; `--fresh` starts the run again."""

from __future__ import annotations

import asyncio
import re
import shlex
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.run_file import read_run
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.daemon.config.private_folder import PRIVATE_FOLDER
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE, NetworkConfig
from adpsgd_node.daemon.control.admin import request_checkpoint, request_invitation
from adpsgd_node.daemon.membership.own_address import advertised_address
from adpsgd_node.errors import ConfigError
from adpsgd_node.ids import Address
from adpsgd_node.net.tls.run_key import new_key, read_keys, write_keys
from adpsgd_node.settings.address import is_loopback, split_address
from support.authority import key_file
from support.command import command
from support.http_page import page
from support.node_process import COMMAND, PATIENCE_S, TRAINER, NodeProcess, Nodes, trainer
from support.terminal import Terminal

pytestmark = pytest.mark.extended


FAR = "--samples=100000000"


def invite(nodes: Nodes, *options: str) -> NodeProcess:
    return nodes.start("a", "--invite", f"--key-file={nodes.folder / 'run.key'}", *options)


async def join(nodes: Nodes, first: NodeProcess, *options: str, fresh: bool = False) -> tuple[NodeProcess, str]:
    await first.up()
    token = (await request_invitation(first.socket, PATIENCE_S)).split()[0].removeprefix("ADPSGD_JOIN=")
    return nodes.start("b", *options, environment={"ADPSGD_JOIN": token}, fresh=fresh), token


def _command(node: NodeProcess) -> list[str]:
    """Return the words of the command that a node has printed."""
    _, found, rest = node.text().partition(": adpsgd-node up ")
    assert found
    return ["adpsgd-node", "up", *shlex.split(rest.splitlines()[0])]


@pytest.mark.slow
async def test_token_and_key_are_in_no_file_log_answer_or_command_line_but_the_keys_own(nodes: Nodes) -> None:
    first = invite(nodes, FAR)
    second, token = await join(nodes, first, "--log-format=json", "--log-level=debug", fresh=True)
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
        assert await node.ended() == UNFINISHED_EXIT_CODE
    seen |= {
        path: path.read_bytes() for top in (nodes.folder, nodes.runtime) for path in top.rglob("*") if path.is_file()
    }
    (key,) = read_keys(nodes.folder / "run.key")
    private = key.private.private_numbers().private_value.to_bytes(32)
    secrets = [token[8:50].encode(), key.pem().splitlines()[3].encode(), private, private.hex().encode()]
    found = {place for place, content in seen.items() if any(secret in content for secret in secrets)}
    assert found == {nodes.folder / "run.key", second.folder / PRIVATE_FOLDER / f"run-{key.fingerprint}.key"}


@pytest.mark.slow
async def test_fresh_starts_again_and_a_machine_with_its_old_command_follows(nodes: Nodes) -> None:
    folders = [f"--output={nodes.folder / name}" for name in "ab"]
    own = f"--checkpoints={nodes.folder / 'scratch'}"
    first = invite(nodes, FAR, folders[0], own)
    second, token = await join(nodes, first, folders[1])
    await second.training()
    address = (await first.training()).self_member.address
    (nodes.folder / "a/notes.txt").write_text("the user's own")

    async def fresh(answer: str, **variables: str) -> str:
        words = ["up", "--fresh", "--run=test", folders[0], f"--key-file={nodes.folder / 'run.key'}"]
        options = ["--name=a", "--listen=127.0.0.1:0", own, "--samples=100", *trainer()]
        ended = await command(nodes.runtime, *words, *options, cwd=nodes.folder, typed=answer, **variables)
        return f"{ended.returncode} {ended.stderr}"

    assert "a running node of run 'test' uses" in await fresh("y\n")
    assert "--fresh cannot be used with a join token" in await fresh("y\n", ADPSGD_JOIN=token)
    for node in (second, first):
        node.process.terminate()
        assert await node.ended() == UNFINISHED_EXIT_CODE
    assert "nothing was changed" in await fresh("")
    assert (await fresh("y\n")).startswith("0 ")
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
    variable, _, *words = shlex.split(await request_invitation(first.socket, PATIENCE_S))
    write_keys(nodes.folder / "run.key", (key := new_key(),), replace=True)
    await first.wait_for(lambda status: key.fingerprint in status.credentials)
    ended = await command(nodes.runtime, *words, cwd=first.folder, ADPSGD_JOIN=variable.partition("=")[2])
    assert ended.returncode == 4
    assert "the run does not accept this join token" in ended.stderr


@pytest.mark.slow
def test_a_terminal_shows_the_token_the_run_and_a_summary_and_the_log_keeps_its_format(nodes: Nodes) -> None:
    script = nodes.folder / "train.py"
    script.write_text(
        "import time, torch\n"
        "model, data = torch.nn.Linear(1, 1), torch.ones(400, 1)\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.01)\n"
        "for epoch in range(3):\n"
        "    for batch in torch.utils.data.DataLoader(data, batch_size=4):\n"
        "        optimizer.zero_grad(), (model(batch).square().mean() + 7).backward(), optimizer.step()\n"
        "        time.sleep(0.012)\n"  # so that the live line is drawn during the training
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
        " of 3  loss 7",
        "1 machine",
        "got yes",
        "; last loss 7",
        "Training is finished",
    ):
        assert words in shown
    beside_block, blocks = re.subn(
        r".*--auto: the run trains this:.*\n(.*  \w+: +.*\n)+", "", shown.partition("got ")[0]
    )
    assert blocks == 1
    assert beside_block.count("\n") <= 5
    assert " INFO " not in shown
    assert "[a]" not in shown
    assert " INFO a app: training is finished" in log
    assert "[a] got" in log
    assert "adpsgd1-" not in log


async def test_the_command_that_a_new_run_prints_brings_the_next_node_into_it(nodes: Nodes) -> None:
    first = nodes.start("n0", FAR, "--run=my-run", "--chunk-bytes=8KiB", run="my-run")
    await first.says("to add a node on this machine, run: ")
    assert "starts run my-run alone, because no --seeds are given" in first.text()
    assert "only nodes on this machine can join the run" in first.text()
    words = _command(first)
    script = words.index(str(TRAINER))
    assert words[script + 1 :] == ["<arguments>"]
    second = nodes.start("n0-2", *words[2:script], run="my-run")
    await second.training()
    await first.sees("n0-2", MemberState.ALIVE)
    assert "starts run" not in second.text()


async def test_the_command_for_another_machine_names_an_address_that_leads_here(nodes: Nodes) -> None:
    everywhere = Address("0.0.0.0:0")
    try:
        await advertised_address(NetworkConfig(listen=everywhere, insecure=True))
    except ConfigError:
        pytest.skip("this machine has no network")
    key = key_file(nodes.folder)
    first = nodes.start("n0", FAR, f"--listen={everywhere}", f"--key-file={key}")
    await first.says("to add a machine, run `adpsgd-node invite`")
    variable, *words = shlex.split(await request_invitation(first.socket, PATIENCE_S))
    environment = dict([variable.split("=")])
    second = nodes.start("n1", f"--listen={everywhere}", script=words[2:], environment=environment, runtime="elsewhere")
    await second.training()
    member = next(entry.member for entry in (await first.sees("n1", MemberState.ALIVE)).members)
    assert not is_loopback(split_address(member.address)[0])


async def test_a_node_that_is_its_own_only_seed_starts_the_run_that_the_others_wait_for(nodes: Nodes) -> None:
    """One command on every machine, whichever is ready first: there is never a second run."""
    earlier = nodes.start("n0", FAR)
    address = (await earlier.up()).self_member.address
    earlier.process.kill()
    await earlier.ended()
    second = nodes.start("n2", FAR, seeds=[address])
    await second.says("not in the run yet")
    first = nodes.start("n1", FAR, f"--listen={address}", seeds=[address])
    await first.says("alone, because all addresses in --seeds lead to this node")
    await second.training()
    await first.sees("n2", MemberState.ALIVE)
    assert "starts run" not in second.text()
