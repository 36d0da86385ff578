"""Nodes come to one run by what they say and what the pages say, typed as it stands there."""

from __future__ import annotations

import shlex

import pytest

from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.daemon.config.settings import NetworkConfig
from adpsgd_node.daemon.control.admin import request_invitation
from adpsgd_node.daemon.membership.own_address import advertised_address
from adpsgd_node.errors import ConfigError
from adpsgd_node.ids import Address
from adpsgd_node.settings.address import is_loopback, split_address
from support.authority import key_file
from support.node_process import PATIENCE_S, TRAINER, NodeProcess, Nodes

FAR = "--samples=1000000000"


async def test_the_command_that_a_new_run_prints_brings_the_next_node_into_it(nodes: Nodes) -> None:
    first = nodes.start("n0", FAR, "--run=my-run", "--chunk-bytes=8KiB", run="my-run")
    await first.says("to add a node on this machine, run: ")
    assert "starts run my-run alone, because no --seeds are given" in first.text()
    assert "only nodes on this machine can join the run" in first.text()
    words = _command(first)
    script = words.index(str(TRAINER))
    second = nodes.start("n0-2", *words[2:script], script=[*words[script:]], run="my-run")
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


def _command(node: NodeProcess) -> list[str]:
    """Return the words of the command that a node has printed."""
    _, found, rest = node.text().partition(": adpsgd-node up ")
    assert found
    return ["adpsgd-node", "up", *shlex.split(rest.splitlines()[0])]
