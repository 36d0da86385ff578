"""Check that the network faults of the suite's hosts do drop packets."""

from __future__ import annotations

import ctypes
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from chaos.hosts import NamespaceHosts
from chaos.mark import Mark

NEW_NETWORK = 0x40000000
ARRIVES_S = 5.0
LOST_S = 0.3


@contextmanager
def inside(hosts: NamespaceHosts, host: int) -> Iterator[None]:
    """Enter a host's network namespace: sockets created in this context stay on the host."""
    libc = ctypes.CDLL(None, use_errno=True)
    home = os.open("/proc/self/ns/net", os.O_RDONLY)
    there = os.open(f"/run/netns/{hosts.names[host]}", os.O_RDONLY)
    try:
        assert libc.setns(there, NEW_NETWORK) == 0, os.strerror(ctypes.get_errno())
        yield
    finally:
        assert libc.setns(home, NEW_NETWORK) == 0
        os.close(home)
        os.close(there)


class Wire:
    """A UDP socket on every host."""

    def __init__(self, hosts: NamespaceHosts, count: int) -> None:
        self._hosts = hosts
        self._sockets = []
        for host in range(count):
            with inside(hosts, host):
                self._sockets.append(socket.socket(type=socket.SOCK_DGRAM))
            self._sockets[host].bind(("", 7400))

    def passes(self, source: int, target: int, limit_s: float = ARRIVES_S) -> bool:
        """Return whether a packet arrives; a lost packet is not sent again."""
        ip, _, port = self._hosts.address(target).rpartition(":")
        self._sockets[source].sendto(b"packet", (ip, int(port)))
        self._sockets[target].settimeout(limit_s)
        try:
            return self._sockets[target].recv(100) == b"packet"
        except TimeoutError:
            return False

    def close(self) -> None:
        for each in self._sockets:
            each.close()


@pytest.fixture
def hosts(namespaces: None) -> Iterator[NamespaceHosts]:
    made = NamespaceHosts(3, Mark())
    yield made
    made.close()


@pytest.fixture
def wire(hosts: NamespaceHosts) -> Iterator[Wire]:
    made = Wire(hosts, 3)
    yield made
    made.close()


def test_a_link_is_cut_in_one_direction_only_until_it_heals(hosts: NamespaceHosts, wire: Wire) -> None:
    assert wire.passes(0, 1)
    hosts.cut([(0, 1)])
    assert not wire.passes(0, 1, LOST_S)
    assert wire.passes(1, 0)
    assert wire.passes(0, 2)
    hosts.move(1)
    assert not wire.passes(0, 1, LOST_S), "the cut follows a host to its new address"
    hosts.heal([(0, 1)])
    assert wire.passes(0, 1)


def test_a_lossy_link_loses_some_packets_and_not_all(hosts: NamespaceHosts, wire: Wire) -> None:
    if not hosts.can_lose:
        pytest.skip("iptables has no match `statistic` here")
    assert wire.passes(0, 1)
    hosts.lose((0, 1), 0.5)
    arrived = sum(wire.passes(0, 1, 0.02) for _ in range(60))
    assert 5 < arrived < 55
    hosts.lose((0, 1), 0.0)
    assert all(wire.passes(0, 1) for _ in range(10))
