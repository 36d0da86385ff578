"""Several addresses are tried side by side, and an open port that stays silent is told from one that is not reached."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterator

import pytest

from adpsgd_node.daemon.membership.membership_io import summarize_error
from adpsgd_node.errors import DeadlineError, UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.net import probe
from adpsgd_node.net.probe import SILENCE, first_answer, reachable_first, why_unanswered
from adpsgd_node.net.transport import Method

Port = Callable[[str], Address]


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> Iterator[Port]:
    """Give a function that makes a port on loopback which is `open` but silent, `closed`, or `dropping` packets."""
    monkeypatch.setattr(probe, "CONNECT_S", 1e6)  # a test that waits for a dropping port never ends
    with contextlib.ExitStack() as stack:

        def make(kind: str) -> Address:
            server = stack.enter_context(socket.socket())
            server.bind(("127.0.0.1", 0))
            if kind != "closed":
                server.listen(8 if kind == "open" else 0)
            if kind == "dropping":  # Linux ignores further connections while the queue is full
                stack.enter_context(socket.create_connection(server.getsockname()))
            return Address(f"127.0.0.1:{server.getsockname()[1]}")

        yield make


async def test_an_address_that_accepts_goes_first_without_a_wait_for_the_others(port: Port) -> None:
    dropping, closed, named, open_ = port("dropping"), port("closed"), Address("dns+srv://_a._tcp.b"), port("open")
    assert await reachable_first([dropping, closed, named, open_]) == (open_, dropping, closed, named)


async def test_the_rank_decides_among_addresses_that_accept(port: Port) -> None:
    addresses = (port("open"), port("open"), port("open"))
    assert await reachable_first(addresses) == addresses


async def test_a_node_with_several_addresses_gets_one_question(port: Port) -> None:
    addresses, asked = [port("dropping"), port("open"), port("open")], []

    async def ask(address: Address) -> str:
        asked.append(address)
        return "name"

    assert await first_answer(addresses, ask) == ("name", [])
    assert asked in ([addresses[1]], [addresses[2]])


async def test_if_the_best_address_fails_the_others_do_not_wait_for_each_other(port: Port) -> None:
    best, hanging, good = port("open"), port("closed"), port("closed")

    async def ask(address: Address) -> str:
        if address == hanging:
            await asyncio.Event().wait()
        if address != good:
            raise UnreachableError(address)
        return "name"

    assert await first_answer([best, hanging, good], ask) == ("name", [])
    answer, errors = await first_answer([other := port("closed"), best], ask)
    assert (answer, [str(error) for error in errors]) == ("", [other, best])


async def test_a_port_that_drops_packets_is_no_reason_to_name_the_mtu(port: Port) -> None:
    assert await why_unanswered(port("dropping"), 0.05) == "no connection in time"


async def test_a_call_to_an_open_port_that_stays_silent_names_the_mtu(port: Port, transport, monkeypatch) -> None:
    monkeypatch.setattr("adpsgd_node.net.grpc_transport._PROBE_SHARE", 300.0)  # time for a busy machine to connect
    with pytest.raises(DeadlineError) as error:
        await transport().call(port("open"), Method.NAME, b"", timeout_s=0.1)
    assert summarize_error(error.value).startswith(SILENCE)
    assert "MTU" in summarize_error(error.value)
