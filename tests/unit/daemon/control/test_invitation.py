"""A node that starts a run says how the next one joins it, with all that both must have in common."""

from __future__ import annotations

import shlex
from dataclasses import replace
from typing import Any

import pytest

from adpsgd_node.config import compose
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.control.invitation import MAX_ADDRESSES, invitation, token_addresses
from adpsgd_node.daemon.membership import wsl
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.net.interfaces import InterfaceAddress, Rank
from adpsgd_node.telemetry.log import MAX_VALUE_LENGTH

HERE, THERE = Address("127.0.0.1:7400"), Address("10.0.0.11:7400")
SCRIPT = ("my train.py", "--name", "it's mine")


def composed(**given: Any) -> NodeConfig:
    return compose(NodeConfig, None, {"name": "vm", **given}, {})


def command_of(config: NodeConfig, address: Address) -> list[str]:
    """Return the words of the command for the next node, as a shell takes them apart."""
    return shlex.split(invitation(config, address, SCRIPT)[-1].partition(": ")[2])


def test_the_log_of_a_run_with_a_key_names_the_command_that_prints_the_token() -> None:
    (sentence,) = invitation(composed(listen="0.0.0.0:7400", key_file="run.key"), THERE, SCRIPT)
    assert "`adpsgd-node invite`" in sentence


def test_on_loopback_only_this_machine_is_invited_and_told_what_to_give_for_others() -> None:
    for_others, _ = invitation(composed(), HERE, SCRIPT)
    assert for_others.startswith("only nodes on this machine can join the run")
    assert for_others.endswith("start this node again with `adpsgd-node up --invite`")
    keyed, _ = invitation(composed(insecure="yes"), HERE, SCRIPT)
    assert keyed.endswith("to add other machines, start this node again with --listen 0.0.0.0:7400")
    expected = ["adpsgd-node", "up", "--name", "vm-2", "--seeds", HERE, "--listen", "127.0.0.1:0"]
    assert command_of(composed(), HERE) == [*expected, "my train.py", "<arguments>"]


@pytest.mark.parametrize(
    "shared",
    [
        {"run": "other", "algorithm": "a-psgd", "servers": "a,b", "insecure": "yes"},
        {"algorithm": "allreduce", "world_size": "3", "insecure": "yes"},
        {"topology": "custom", "edges": "a:b,b:c", "chunk_bytes": "8KiB", "membership": "wan", "insecure": "yes"},
        {"topology": "ring", "pairing": "bipartite", "tls_cert": "a.pem", "tls_key": "a.key", "tls_ca": "ca.pem"},
    ],
)
def test_what_all_nodes_must_have_in_common_comes_with_the_command(shared: dict[str, str]) -> None:
    config = composed(**shared)
    words = command_of(config, THERE)[2:-2]
    given: dict[str, object] = {}
    while words:
        name = words.pop(0).removeprefix("--").replace("-", "_")
        given[name] = "yes" if name == "insecure" else words.pop(0)
    next_ = composed(**given)
    assert given.keys() == {*shared, "seeds", "listen"}
    for group in ("run", "algorithm", "servers", "world_size", "exchange"):
        assert getattr(next_, group) == getattr(config, group)
    assert (next_.network.insecure, next_.network.tls_cert) == (config.network.insecure, config.network.tls_cert)


def test_a_script_that_starts_its_node_is_told_what_to_set_in_the_environment() -> None:
    (sentence,) = invitation(composed(run="r", listen="10.0.0.11:0", insecure="yes"), THERE, None)
    variables = f"ADPSGD_SEEDS={THERE} ADPSGD_LISTEN=0.0.0.0:7400 ADPSGD_RUN=r ADPSGD_INSECURE=True python SCRIPT"
    assert sentence.endswith(variables)


def test_control_characters_in_a_scripts_name_do_not_reach_the_terminal() -> None:
    assert invitation(composed(), HERE, ["t\x1b[31m.py"])[-1].endswith(r" $'t\033[31m.py'")


def member(address: str, **fields: Any) -> Member:
    return replace(Member(NodeId("m", 1), Address(address), 0, MemberState.ALIVE, Phase.TRAINING), **fields)


def hosts_in_token(monkeypatch, own: Member, peers: list[Member], *, vpns: int = 1, **given: Any) -> list[str]:
    """Return the hosts in a token of a machine with Docker, which calls two members elsewhere than they advertise."""
    interfaces = [
        InterfaceAddress("eth0", "10.0.0.11", Rank.DEFAULT_ROUTE),
        *(InterfaceAddress(f"wg{index}", f"100.64.0.{index + 1}", Rank.VPN) for index in range(vpns)),
        InterfaceAddress("docker0", "172.17.0.1", Rank.BRIDGE),
    ]
    monkeypatch.setattr("adpsgd_node.daemon.control.invitation.interface_addresses", lambda: interfaces)
    routes = {"home:1": "vpn:1", "far:1": "127.0.0.1:7401", "gpu1:1": "0.0.0.0:7401"}
    config = composed(listen="0.0.0.0:7400", key_file="run.key", **given)
    return [one.rpartition(":")[0] for one in token_addresses(config, own, peers, lambda one: routes.get(one, one))]


def test_a_token_names_this_machine_then_living_members_and_bridges_last(monkeypatch) -> None:
    gone = [member("suspect:1", state=MemberState.SUSPECT), member("hidden:1", outbound_only=True)]
    hosts = hosts_in_token(monkeypatch, member(THERE), [*gone, member("home:1"), member("far:1")])
    assert hosts == ["10.0.0.11", "100.64.0.1", "vpn", "home", "far", "172.17.0.1"]
    assert hosts_in_token(monkeypatch, member("public:1"), [member("b:1")], advertise="public:1") == ["public", "b"]
    assert hosts_in_token(monkeypatch, member("public:1"), [member("gpu1:1")], advertise="public:1")[1:] == ["gpu1"]
    hidden = member(THERE, outbound_only=True)
    assert hosts_in_token(monkeypatch, hidden, [member("b:1")], seeds="first:1") == ["b", "first"]


def test_many_interfaces_and_many_members_leave_room_for_each_other(monkeypatch) -> None:
    hosts = hosts_in_token(monkeypatch, member(THERE), [member(f"m{index}:1") for index in range(99)], vpns=99)
    assert (len(hosts), hosts[0], hosts[-4:]) == (MAX_ADDRESSES, "10.0.0.11", ["m0", "m1", "m2", "m3"])


@pytest.mark.parametrize(
    ("release", "advertised", "advised"),
    [
        ("5.15.167.4-microsoft-standard-WSL2", "172.29.112.154:7400", True),
        ("5.15.167.4-microsoft-standard-WSL2", "192.168.1.10:7400", False),  # the user has given --advertise
        ("4.4.0-19041-Microsoft", "172.29.112.154:7400", False),
        ("6.8.0-45-generic", "172.29.112.154:7400", False),
    ],
)
def test_under_wsl_2_the_other_machine_should_invite(monkeypatch, release, advertised, advised) -> None:
    monkeypatch.setattr(wsl.platform, "release", lambda: release)
    monkeypatch.setattr(wsl, "interface_addresses", lambda: [InterfaceAddress("eth0", "172.29.112.154", Rank.OTHER)])
    advice = wsl.wsl_advice(advertised)
    assert ("--invite on the other machine" in advice, "connectaddress=172.29.112.154" in advice) == (advised, advised)
    assert len(advice) <= MAX_VALUE_LENGTH
