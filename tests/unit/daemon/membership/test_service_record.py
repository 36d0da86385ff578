"""SRV records, asked of name servers on this machine: the search list, wildcards, and servers that say nothing."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from fnmatch import fnmatch

import dns.asyncresolver
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rrset
import pytest

from adpsgd_node.daemon.membership import service_record
from adpsgd_node.daemon.membership.service_record import service_targets
from adpsgd_node.errors import UnreachableError
from adpsgd_node.settings.address import parse_seed

SERVICE = "_gossip._tcp.x.example."
IN_CLUSTER = "search ns.svc.cluster.local svc.cluster.local cluster.local corp.example\noptions ndots:5"

Zone = Mapping[str, list[str] | str]
"""By pattern of names: SRV records (none if the name has other records), or "SERVFAIL", "silence" or "garbage"."""


class NameServer(asyncio.DatagramProtocol):
    """Answers for one zone."""

    def __init__(self, zone: Zone) -> None:
        self.zone = zone
        self.asked: list[str] = []

    def connection_made(self, transport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        response = dns.message.make_response(dns.message.from_wire(data), recursion_available=True)
        name = response.question[0].name.to_text()
        self.asked.append(name)
        records = next((records for pattern, records in self.zone.items() if fnmatch(name, pattern)), "NXDOMAIN")
        if records in ("NXDOMAIN", "SERVFAIL"):
            response.set_rcode(dns.rcode.from_text(records))
        elif records and isinstance(records, list):
            response.answer.append(dns.rrset.from_text(name, 5, "IN", "SRV", *records))
        if records != "silence":
            self.transport.sendto(b"garbage" if records == "garbage" else response.to_wire(), addr)


@asynccontextmanager
async def resolver_of(*servers: NameServer, options: str = "") -> AsyncIterator[dns.asyncresolver.Resolver]:
    """Run name servers on 127.0.0.1, 127.0.0.2, ...; yield a resolver that has them from its resolv.conf."""
    loop = asyncio.get_running_loop()
    port = 0
    lines = [options]
    async with AsyncExitStack() as stack:
        for number, server in enumerate(servers, 1):
            address = f"127.0.0.{number}"
            transport, _ = await loop.create_datagram_endpoint(lambda server=server: server, local_addr=(address, port))
            stack.callback(transport.close)
            port = transport.get_extra_info("sockname")[1]
            lines.append(f"nameserver {address}")
        resolver = dns.asyncresolver.Resolver(io.StringIO("\n".join(lines)))  # type: ignore[arg-type]
        resolver.port = port
        resolver.domain = dns.name.root
        yield resolver


@pytest.mark.parametrize(
    ("records", "targets"),
    [(["20 0 3 c.x.", "10 1 2 b.x.", "10 9 1 a.x."], [("a.x", 1), ("b.x", 2), ("c.x", 3)]), (["0 0 0 ."], [])],
)
async def test_record_gives_targets_and_ports_the_preferred_first(records, targets) -> None:
    async with resolver_of(NameServer({SERVICE: records})) as resolver:
        assert await service_targets(SERVICE, resolver) == targets


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        ("NXDOMAIN", "no such name"),
        ([], "no SRV record"),
        ("SERVFAIL", "SERVFAIL"),
        ("silence", "no name server answers"),
        ("garbage", r"\w"),
    ],
)
async def test_missing_record_is_a_failure_with_its_reason(answer, why: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_record, "SEARCH_TIMEOUT_S", 0.5)
    async with resolver_of(NameServer({SERVICE: answer})) as resolver:
        with pytest.raises(UnreachableError, match=why):
            await service_targets(SERVICE, resolver)


async def test_short_name_is_completed_from_the_search_list() -> None:
    server = NameServer({"_gossip._tcp.adpsgd.ns.svc.cluster.local.": ["0 0 7400 a.adpsgd.ns.svc.cluster.local."]})
    async with resolver_of(server, options=IN_CLUSTER) as resolver:
        assert await service_targets("_gossip._tcp.adpsgd", resolver) == [("a.adpsgd.ns.svc.cluster.local", 7400)]
    assert server.asked == ["_gossip._tcp.adpsgd.ns.svc.cluster.local."]


async def test_wildcard_in_the_search_list_is_named_with_a_fix_that_works() -> None:
    server = NameServer({"*.corp.example.": [], SERVICE: ["0 0 7400 first.example."]})
    async with resolver_of(server, options=IN_CLUSTER) as resolver:
        with pytest.raises(UnreachableError, match=r"x\.example\.corp\.example\. has no SRV record; .* a final dot"):
            await service_targets("_gossip._tcp.x.example", resolver)
        found = await service_targets(parse_seed(f"dns+srv://{SERVICE}").host, resolver)
    assert found == [("first.example.", 7400)]  # as it stands, or the wildcard would be dialed


async def test_second_server_answers_if_the_first_is_silent() -> None:
    silent, server = NameServer({"*": "silence"}), NameServer({SERVICE: ["0 0 7400 first.example."]})
    async with resolver_of(silent, server, options="options timeout:1") as resolver:
        assert await service_targets("_gossip._tcp.x.example", resolver) == [("first.example", 7400)]
    assert silent.asked == [SERVICE]
