"""`doctor` says which way the port for bulk connections is closed, and that this only makes exchanges slower."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from adpsgd_cli.doctor import bulk
from adpsgd_cli.doctor.bulk import check_bbr, check_bulk_port, check_way_in, check_way_out
from adpsgd_cli.doctor.examine import _way_back, _way_out
from adpsgd_cli.doctor.finding import Severity
from adpsgd_cli.doctor.port import ConnectionListener
from adpsgd_cli.doctor.reachability import ask_to_connect
from adpsgd_cli.doctor.seed import SeedNode
from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.dial_back import DialBack
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId, SchemaHash
from adpsgd_node.net.grpc_transport import BULK_PORT_OFFSET, GrpcTransport
from adpsgd_node.net.transport import Method, StreamMethod
from adpsgd_node.settings.address import split_address
from adpsgd_node.wire.dial_back import DialBackResponse
from adpsgd_node.wire.model import OfferRequest, OfferResponse, encode_offer_response
from support.closed_port import closed_address
from support.transport_cluster import echo

CONFIG = NodeConfig(name="n1", run="test")
ANYWHERE = Address("127.0.0.1:0")
CLOSED = int(closed_address().rpartition(":")[2])


def fault(name: str, error: BaseException) -> None:
    raise AssertionError(name) from error


@pytest.fixture
async def peer() -> AsyncIterator[GrpcTransport]:
    """The transport of a running node."""
    transport = GrpcTransport(ANYWHERE)
    yield transport
    await transport.close(grace_s=0.0)


@pytest.fixture
async def own() -> AsyncIterator[GrpcTransport]:
    """The transport of `doctor`."""
    transport = GrpcTransport(ANYWHERE)
    yield transport
    await transport.close(grace_s=0.0)


async def seed_at(peer: GrpcTransport) -> SeedNode:
    """Serve what `doctor` asks of a node."""
    run_id = RunId(CONFIG.run)
    dial_back = DialBack(run_id, Tasks(fault))
    source, schema = NodeId("n0", 1), SchemaHash(bytes(32))
    offer = OfferResponse(source=source, phase=Phase.TRAINING, has_model=True)

    async def answer(_: bytes) -> bytes:
        return encode_offer_response(offer)

    address = await peer.serve({Method.DIAL_BACK: dial_back.answer, Method.OFFER: answer}, {StreamMethod.FETCH: echo})
    request = OfferRequest(
        protocol=PROTOCOL_VERSION, run_id=run_id, schema=schema, source=source, terms=TrainingTerms("ad-psgd")
    )
    return SeedNode(address, offer, request)


def free_address() -> Address:
    """Return an address whose port for bulk connections is free, too."""
    while True:
        # a port is taken: try others
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", 0)) as first:
            port = first.getsockname()[1]
            socket.create_server(("127.0.0.1", port + BULK_PORT_OFFSET)).close()
            return Address(f"127.0.0.1:{port}")


@pytest.mark.parametrize("closed", [False, True])
async def test_a_seed_whose_port_is_closed_is_named_with_the_port(
    peer: GrpcTransport, own: GrpcTransport, closed: bool
) -> None:
    seed = await seed_at(peer)
    if closed:
        peer._listener.port = CLOSED
    (await own.open(seed.address, StreamMethod.FETCH, bulk=True)).cancel()
    found = list(check_way_out(seed, own))
    assert bool(found) == closed
    for finding in found:
        assert finding.outcome is Severity.WARNING
        assert f"this node cannot connect to port {CLOSED} of n0" in finding.fact
        assert "nodes can train all the same" in finding.fact
        assert f"let other nodes connect to TCP port {CLOSED} of n0: open it in the firewall of n0" in finding.fix
        assert "publish it if n0 runs in a container" in finding.fix


async def test_a_port_that_a_seed_reaches_is_fine(peer: GrpcTransport, own: GrpcTransport) -> None:
    seed, listener = await seed_at(peer), ConnectionListener()
    async with listener.listening_on(ANYWHERE) as port:
        assert (await check_way_in(seed, CONFIG, own, listener, port)).outcome is Severity.FINE


async def test_a_port_that_no_seed_reaches_is_to_be_opened_on_this_machine(
    peer: GrpcTransport, own: GrpcTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "CONNECTION_WAIT_S", 0.1)
    finding = await check_way_in(await seed_at(peer), CONFIG, own, ConnectionListener(), CLOSED)
    assert finding.outcome is Severity.WARNING
    assert f"n0 cannot connect to port {CLOSED} of this machine" in finding.fact
    assert f"let other nodes connect to TCP port {CLOSED} of this machine: open it in the firewall" in finding.fix
    assert "publish it if the node runs in a container" in finding.fix


async def test_with_several_seeds_a_closed_port_is_tried_and_named_once(
    peer: GrpcTransport, own: GrpcTransport
) -> None:
    seed = await seed_at(peer)
    peer._listener.port = CLOSED
    seeds = [replace(seed, address=Address(f"{host}{seed.address[9:]}")) for host in ("127.0.0.1", "localhost")]
    found = [finding async for finding in _way_out(CONFIG, seeds, own)]
    (warning,) = (finding for finding in found if finding.outcome is Severity.WARNING)
    assert warning.fix.endswith("Then run doctor again, to test the other nodes")
    assert len(found) == 3, "both seeds are measured"
    assert own.bulk_failure(seeds[1].address) is None


@pytest.mark.parametrize("reached", [False, True])
async def test_the_way_in_is_tested_with_one_seed(
    peer: GrpcTransport, own: GrpcTransport, monkeypatch: pytest.MonkeyPatch, reached: bool
) -> None:
    seed = await seed_at(peer)
    config = replace(CONFIG, network=replace(CONFIG.network, listen=free_address()))
    if not reached:

        async def connect_elsewhere(*asked: Any) -> DialBackResponse:  # as if a firewall were between
            return await ask_to_connect(*asked[:3], CLOSED)

        monkeypatch.setattr(bulk, "ask_to_connect", connect_elsewhere)
        monkeypatch.setattr(bulk, "CONNECTION_WAIT_S", 0.1)
    found = [finding async for finding in _way_back(config, [seed, seed], own, can_listen=True)]
    port = split_address(config.network.listen)[1] + BULK_PORT_OFFSET
    assert [finding.check for finding in found] == ["reachable", f"port {port}", "reachable"]
    assert found[1].outcome is (Severity.FINE if reached else Severity.WARNING)


def test_a_taken_port_is_a_warning_and_a_free_one_is_not_mentioned() -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = holder.getsockname()[1]
        listen = Address(f"127.0.0.1:{port - BULK_PORT_OFFSET}")
        (finding,) = check_bulk_port(listen)
        assert finding.outcome is Severity.WARNING
        assert "another process listens there" in finding.fact
        other = port - BULK_PORT_OFFSET + 1
        assert f"such as {other}: it then uses {port + 1} instead of {port}" in finding.fix
    assert not list(check_bulk_port(listen))
    assert not list(check_bulk_port(ANYWHERE))


@pytest.mark.parametrize(
    ("error", "module", "allowed", "hint"),
    [
        (PermissionError, "", "cubic\n", 'container: sudo sysctl net.ipv4.tcp_allowed_congestion_control="cubic bbr"'),
        (FileNotFoundError, "tcp_bbr.ko.zst", "cubic\n", "container: sudo modprobe tcp_bbr && sudo sysctl net.ipv4"),
        (PermissionError, "", "", ""),  # the file is hidden in a container
        (PermissionError, "", None, ""),
        (FileNotFoundError, "", "cubic\n", ""),
        (OSError, "", "cubic\n", ""),
        (None, "", "cubic\n", ""),
    ],
)
def test_bbr_is_a_hint_only_where_the_kernel_has_it_and_refuses_it(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    error: type[OSError] | None,
    module: str,
    allowed: str | None,
    hint: str,
) -> None:
    def answer(_: socket.socket) -> None:
        if error is not None:
            raise error

    folder, file = tmp_path / "kernel/net/ipv4", tmp_path / bulk.ALLOWED.name
    folder.mkdir(parents=True)
    (folder / (module or "tcp_vegas.ko")).touch()
    if allowed is not None:
        file.write_text(allowed)
    monkeypatch.setattr(bulk, "use_bbr", answer)
    monkeypatch.setattr(bulk, "MODULES", tmp_path)
    monkeypatch.setattr(bulk, "ALLOWED", file)
    found = list(check_bbr())
    assert [finding.outcome for finding in found] == [Severity.HINT] * bool(hint)
    assert all(hint in finding.fact for finding in found)
