"""A machine's addresses are ranked: the default route, then VPNs, and the bridges of containers last."""

from __future__ import annotations

from pathlib import Path

import pytest

from adpsgd_node.net import interfaces
from adpsgd_node.net.interfaces import Rank, interface_addresses

ROUTE = """Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
br0\t00000000\t0100000A\t0003\t0\t0\t100\t00000000\t0\t0\t0
wlan0\t00000000\t0101A8C0\t0003\t0\t0\t600\t00000000\t0\t0\t0
docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
"""
IF_INET6 = """00000000000000000000000000000001 01 80 10 80       lo
fe800000000000000000000000000001 02 40 20 80     eth0
20010db8000000000000000000000001 02 40 00 01     eth0
20010db8000000000000000000000002 02 40 00 20     eth0
20010db8000000000000000000000003 02 40 00 48     eth0
20010db8000000000000000000000004 02 40 00 00     eth0
fe800000000000000000000000000002 03 40 20 80     eth1
"""
ANY = "0" * 32
IPV6_ROUTE = f"{ANY} 00 {ANY} 00 fe80{'0' * 27}1 00000400 00000001 00000000 00000003     eth0\n"


def ranked(monkeypatch: pytest.MonkeyPatch, folder: Path, ipv4: dict[str, str], **tables: str) -> list[tuple]:
    for name, text in tables.items():
        (folder / name).write_text(text)
    monkeypatch.setattr(interfaces, "PROC_NET", folder)
    monkeypatch.setattr(interfaces, "_ipv4_addresses", lambda: [("lo", "127.0.0.1"), *ipv4.items()])
    return [(one.interface, one.host, one.rank) for one in interface_addresses()]


def test_the_order_in_which_interfaces_were_made_does_not_count(monkeypatch, tmp_path) -> None:
    bridges = {"docker0": "10.200.0.1", "br-3fa2c1d09b7e": "192.168.16.1", "mine": "172.19.0.1", "cni0": "100.96.0.1"}
    others = {"ib0": "10.1.0.11", "br-lan": "172.16.0.1"}
    vpns = {"wg0": "172.20.0.1", "mesh": "100.64.0.1"}
    found = ranked(
        monkeypatch, tmp_path, bridges | others | vpns | {"wlan0": "192.168.1.5", "br0": "10.0.0.11"}, route=ROUTE
    )
    assert [name for name, _, _ in found] == ["br0", "wlan0", *vpns, *others, *bridges]
    assert {name for name, _, rank in found if rank is Rank.BRIDGE} == set(bridges)


def test_a_lasting_ipv6_address_goes_before_ipv4_addresses_that_lead_nowhere(monkeypatch, tmp_path) -> None:
    ipv4 = {"docker0": "172.17.0.1", "br0": "169.254.3.4"}
    found = ranked(monkeypatch, tmp_path, ipv4, route=ROUTE, if_inet6=IF_INET6, ipv6_route=IPV6_ROUTE)
    assert [host for _, host, _ in found] == ["2001:db8::4", "169.254.3.4", "172.17.0.1"]
    assert found[0][2] is Rank.DEFAULT_ROUTE


def test_ipv4_goes_before_ipv6_of_the_same_rank(monkeypatch, tmp_path) -> None:
    found = ranked(monkeypatch, tmp_path, {"br0": "10.0.0.11"}, route=ROUTE, if_inet6=IF_INET6, ipv6_route=IPV6_ROUTE)
    assert [host for _, host, _ in found] == ["10.0.0.11", "2001:db8::4"]


def test_the_kernel_is_asked_for_the_ipv4_addresses() -> None:
    assert ("lo", "127.0.0.1") in interfaces._ipv4_addresses()
