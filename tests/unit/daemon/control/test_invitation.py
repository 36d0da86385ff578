"""A node that starts a run says how the next one joins it, with all that both must have in common."""

from __future__ import annotations

import shlex
from typing import Any

import pytest

from adpsgd_node.config import compose
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.control.invitation import invitation
from adpsgd_node.ids import Address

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
    assert command_of(composed(), HERE) == [*expected, *SCRIPT]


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
    words = command_of(config, THERE)[2 : -len(SCRIPT)]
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
