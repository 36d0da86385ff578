"""A node that listens everywhere tells the others an address that leads to it."""

from __future__ import annotations

import pytest

from adpsgd_node.config import compose
from adpsgd_node.daemon.config.settings import NetworkConfig, NodeConfig
from adpsgd_node.daemon.membership import own_address
from adpsgd_node.daemon.membership.own_address import (
    advertised_address,
    out_of_reach,
    with_port_of,
    without_own_bridges,
)
from adpsgd_node.errors import ConfigError, UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.net.interfaces import InterfaceAddress, Rank
from adpsgd_node.settings.address import Seed, split_address

EVERYWHERE = Address("0.0.0.0:7400")
ADDRESSES = [
    InterfaceAddress("eth1", "10.0.0.11", Rank.DEFAULT_ROUTE),
    InterfaceAddress("docker0", "172.17.0.1", Rank.BRIDGE),
]
WAYS = {"gpu-b": ("10.9.0.11", "10.9.0.12"), "gpu-a": ("127.0.0.1", "127.0.1.1"), "10.0.0.11": ("10.0.0.11",) * 2}
WAYS["gpu-6"] = ("2001:db8::11", "2001:db8::12")


async def known(seed: Seed) -> list[Address]:
    """Resolve names to themselves."""
    if seed.host not in WAYS:
        raise UnreachableError(f"no such name: {seed.host}")
    return [Address(f"{seed.host}:{seed.port}")]


@pytest.fixture(autouse=True)
def machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this machine one with a default route, a bridge for containers, and a second network to gpu-b."""
    monkeypatch.setattr(own_address, "interface_addresses", lambda: ADDRESSES)
    monkeypatch.setattr(own_address, "_way_to", lambda address: WAYS.get(split_address(address)[0]))
    monkeypatch.setattr(own_address, "look_up", known)


def network(**given: object) -> NetworkConfig:
    return compose(NodeConfig, None, {"insecure": True, **given}, {}).network


@pytest.mark.parametrize(
    ("seeds", "host"),
    [
        ("", "10.0.0.11"),
        ("gpu-b:7400", "10.9.0.11"),  # where its peers are, whatever the default route
        ("gpu-6:7400", "[2001:db8::11]"),
        ("gpu-6:7400,gpu-b:7400", "10.9.0.11"),
        ("gpu-a:7400", "10.0.0.11"),  # its own name, which leads to loopback
        ("nobody.invalid:7400,dns+srv://_gossip._tcp.c,gpu-b:7400", "10.9.0.11"),
    ],
)
async def test_the_address_towards_a_seed_goes_before_that_of_the_default_route(seeds: str, host: str) -> None:
    assert await advertised_address(network(listen=EVERYWHERE, seeds=seeds)) == f"{host}:7400"


async def test_what_the_user_says_and_a_single_address_are_kept() -> None:
    told = network(listen=EVERYWHERE, advertise="gpu-a:7400")
    assert await advertised_address(told) == "gpu-a:7400"
    assert await advertised_address(network(listen="127.0.0.1:7411")) == "127.0.0.1:7411"
    outbound = network(listen=EVERYWHERE, outbound_only=True, seeds="gpu-b:7400")
    assert await advertised_address(outbound) == EVERYWHERE


async def test_a_port_that_the_system_chooses_is_the_one_that_others_are_told() -> None:
    reached = await advertised_address(network(listen="0.0.0.0:0"))
    assert with_port_of(Address("0.0.0.0:41234"), reached) == "10.0.0.11:41234"
    assert with_port_of(Address("0.0.0.0:7400"), Address("gpu-a:17400")) == "gpu-a:17400"


async def test_a_machine_without_a_network_asks_for_an_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_address, "interface_addresses", list)
    with pytest.raises(ConfigError, match="--advertise HOST:PORT"):
        await advertised_address(network(listen=EVERYWHERE))


@pytest.mark.parametrize(("seeds", "named"), [("gpu-a:1,gpu-b:1", "gpu-b:1"), ("10.0.0.11:1", ""), ("", "")])
async def test_a_seed_elsewhere_cannot_call_a_node_on_loopback(seeds: str, named: str) -> None:
    assert await out_of_reach(network(seeds=seeds), Address("127.0.0.1:7400")) == named
    assert await out_of_reach(network(seeds=seeds, advertise="10.0.0.11:7400"), Address("127.0.0.1:7400")) == ""


async def test_the_way_to_this_machine_begins_and_ends_at_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert own_address._way_to(Address("127.0.0.1:7400")) == ("127.0.0.1", "127.0.0.1")


def test_an_address_that_a_bridge_here_has_too_is_not_called_unless_it_is_the_only_one() -> None:
    others = ("10.0.0.11:7400", "[2001:db8::1]:7400", "172.18.0.1:7400", "dns+srv://_gossip._tcp.c")
    assert without_own_bridges(["172.17.0.1:7400", *others]) == others
    assert without_own_bridges(["172.17.0.1:7400"]) == ("172.17.0.1:7400",)
