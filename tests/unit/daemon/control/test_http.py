"""The HTTP pages over real connections on an ephemeral port."""

from __future__ import annotations

import asyncio
import base64
import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import Mock

import aiohttp
import pytest
from aiohttp import web

from adpsgd_node.daemon.control import http
from adpsgd_node.daemon.control.http import HttpServer, HttpSources, page_url, who_reaches
from adpsgd_node.errors import BindError
from adpsgd_node.ids import Address

TEXT, JSON = "text/plain; charset=utf-8", "application/json; charset=utf-8"
BROWSER = {"Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"}
SOURCES = HttpSources(
    metrics=lambda: b"adpsgd_loss 0.5\n",
    unready=lambda: None,
    status=lambda: "node-1 training\n",
    status_json=lambda: {"node": "node-1", "loss": None},
    history=lambda: {"loss": [0.5, None]},
    explanation=lambda: "node-1 trains and exchanges.",
)


@asynccontextmanager
async def serving(sources: HttpSources, **options: str) -> AsyncIterator[str]:
    server = HttpServer("127.0.0.1", 0, sources, **options)
    try:
        yield f"http://{await server.start()}"
    finally:
        await server.close()


@pytest.fixture
async def url() -> AsyncIterator[str]:
    async with serving(SOURCES) as url:
        yield url


async def get(url: str, method: str = "GET", **headers: str) -> tuple[int, str, str]:
    """Ask for a page. No answer may be kept, guessed at or framed, or say anything of the server."""
    async with aiohttp.ClientSession() as session, session.request(method, url, headers=headers) as response:
        assert response.headers["Cache-Control"] == "no-store"
        assert response.headers["X-Content-Type-Options"] == "nosniff"
        assert "frame-ancestors 'none'" in response.headers["Content-Security-Policy"]
        assert "aiohttp" not in str(response.headers)
        return response.status, response.headers["Content-Type"], await response.text()


async def test_each_page_shows_its_source_and_nothing_can_be_changed(url: str) -> None:
    assert await get(url) == (200, TEXT, "node-1 training\n")
    assert await get(f"{url}/metrics") == (200, "text/plain; version=0.0.4; charset=utf-8", "adpsgd_loss 0.5\n")
    assert await get(f"{url}/explain") == (200, TEXT, "node-1 trains and exchanges.\n")
    assert await get(f"{url}/history") == (200, JSON, '{"loss": [0.5, null]}')
    assert await get(f"{url}/status") == (200, JSON, '{"node": "node-1", "loss": null}')
    assert (await get(f"{url}/secrets"))[0] == 404
    for method in ("POST", "PUT", "DELETE", "PATCH"):
        assert (await get(f"{url}/status", method))[0] == 405


@pytest.mark.parametrize("client", ["this machine", "another machine", "a proxy"])
async def test_only_a_client_on_this_machine_gets_paths(monkeypatch, client: str) -> None:
    problem = "cannot write /home/me/runs/a: the disk is full"
    status = {"output": "/home/me/runs/a", "members": [{"problem": problem}]}
    texts = dict.fromkeys(("unready", "status", "explanation"), lambda: problem)
    if client == "another machine":
        monkeypatch.setattr(web.BaseRequest, "remote", "192.0.2.7")
    headers = {"X-Forwarded-For": "192.0.2.7"} if client == "a proxy" else {}
    async with serving(replace(SOURCES, status_json=lambda: status, **texts)) as url:
        for page in ("/", "/status", "/explain", "/readyz"):
            *_, text = await get(url + page, **headers)
            assert "the disk is full" in text
            assert ("/home/me" in text) is (client == "this machine")


async def test_readyz_follows_the_node_and_healthz_answers_whatever_else_fails() -> None:
    unready, broken = Mock(return_value="no seed reached yet"), Mock(side_effect=RuntimeError("a fault of ours"))
    async with serving(replace(SOURCES, unready=unready, metrics=broken)) as url:
        assert (await get(f"{url}/readyz"))[::2] == (503, "not ready: no seed reached yet\n")
        assert (await get(f"{url}/metrics"))[0] == 500
        assert (await get(f"{url}/healthz"))[0] == 200
        unready.return_value = None
        assert (await get(f"{url}/readyz"))[::2] == (200, "ready\n")


async def test_request_that_is_not_http_gets_one_line_in_the_log(url: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "adpsgd_node")
    for _ in range(2):  # as a node that has this port among its seeds
        reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0")
        await reader.read()
        writer.close()
    assert [record.exc_info for record in caplog.records] == [None]
    assert "not the port of the status page" in caplog.text


async def test_token_guards_all_but_probes_and_the_empty_page() -> None:
    async with serving(replace(SOURCES, unready=lambda: "an error of the script"), token="secret") as url:
        for page in ("/status", "/history", "/metrics", "/nothing", "//"):
            for headers in ({}, BROWSER, {"Authorization": "Bearer wrong"}, {"Authorization": "Basic secret"}):
                status, _, text = await get(url + page, **headers)
                assert (status, "--http-token-file" in text) == (401, True), page
        assert [(await get(url, **headers))[0] for headers in ({}, BROWSER)] == [401, 200]
        assert (await get(f"{url}/status", Authorization="Bearer secret"))[0] == 200
        assert (await get(f"{url}/metrics", Authorization="bearer secret"))[0] == 200
        assert (await get(f"{url}/healthz"))[0] == 200
        assert (await get(f"{url}/readyz"))[::2] == (503, "not ready\n")
        assert "an error of the script" in (await get(f"{url}/readyz", Authorization="Bearer secret"))[2]


async def test_silent_connections_make_room_for_probes(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "REQUEST_S", 600.0)
    silent = [await asyncio.open_connection("127.0.0.1", url.rpartition(":")[2]) for _ in range(100)]
    assert (await get(f"{url}/healthz"))[0] == 200
    for reader, _ in silent[: 100 - http.MAX_CONNECTIONS]:
        assert await asyncio.wait_for(reader.read(), 30) == b""
    assert not silent[-1][0].at_eof()
    for _, writer in silent:
        writer.close()


async def test_a_connection_without_a_request_is_closed(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "REQUEST_S", 0.1)
    reader, writer = await asyncio.open_connection("127.0.0.1", url.rpartition(":")[2])
    writer.write(b"GET / HT")
    assert await asyncio.wait_for(reader.read(), 30) == b""
    writer.close()


async def test_browser_gets_a_page_that_may_load_nothing_and_run_only_its_own_script(url: str) -> None:
    async with aiohttp.ClientSession() as session, session.get(url, headers=BROWSER) as response:
        text, policy = await response.text(), response.headers["Content-Security-Policy"]
        assert (response.content_type, response.headers["Vary"]) == ("text/html", "Accept")
    assert "node-1" not in text
    rules = dict(rule.split(" ", 1) for rule in policy.split("; "))
    assert (rules["default-src"], rules["connect-src"]) == ("'none'", "'self'")
    for element in ("script", "style"):
        content = text.partition(f"<{element}>")[2].partition(f"</{element}>")[0]
        digest = base64.b64encode(hashlib.sha256(content.encode()).digest()).decode()
        assert rules[f"{element}-src"] == f"'sha256-{digest}'"
    assert "innerHTML" not in text


async def test_port_in_use_is_named_with_the_option_that_mends_it(url: str) -> None:
    port = int(url.rpartition(":")[2])
    with pytest.raises(BindError, match=rf"127\.0\.0\.1:{port}.*another process.*--http"):
        await HttpServer("127.0.0.1", port, SOURCES).start()


async def test_address_of_another_machine_is_named_with_the_option_that_mends_it() -> None:
    with pytest.raises(BindError, match=r"192\.0\.2\.1:0.*no such address.*--http"):
        await HttpServer("192.0.2.1", 0, SOURCES).start()


async def test_closed_server_answers_no_more_frees_its_port_and_may_be_closed_again() -> None:
    server = HttpServer("127.0.0.1", 0, SOURCES)
    address = await server.start()
    await server.close()
    await server.close()
    with pytest.raises(aiohttp.ClientConnectorError):
        await get(f"http://{address}/healthz")
    successor = HttpServer("127.0.0.1", int(address.rpartition(":")[2]), SOURCES)
    assert await successor.start() == address
    await successor.close()


def test_the_address_of_the_page_is_one_that_a_browser_opens_or_the_option_for_one_is_named() -> None:
    for served in ("10.0.0.11:8400", "0.0.0.0:8400"):
        assert page_url(Address(served), Address("10.0.0.11:7400")) == "http://10.0.0.11:8400/"
    assert page_url(Address("[::]:8400"), Address("[fd00::1]:7400")) == "http://[fd00::1]:8400/"
    assert [who_reaches(Address(f"{host}:8400")) for host in ("10.0.0.11", "0.0.0.0", "[::]")] == ["", "", ""]
    for host in ("127.0.0.1", "[::1]"):
        assert "--http 0.0.0.0:8401" in who_reaches(Address(f"{host}:8401"))


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST.:8400", "a.localhost:1", "127.0.0.1:9", "[::1]:8400"])
async def test_on_loopback_the_names_of_this_machine_are_served(url: str, host: str) -> None:
    assert (await get(f"{url}/status", Host=host))[0] == 200


@pytest.mark.parametrize("host", ["other.example", "localhost.example:8400", "127.0.0.1.example", "notlocalhost"])
async def test_on_loopback_another_name_gets_no_data(url: str, host: str) -> None:
    for path in ("/", "/status", "/metrics", "/readyz"):
        status, _, text = await get(url + path, Host=host)
        assert (status, "--http-token-file" in text) == (403, True)


async def test_any_name_is_served_with_a_token_or_on_all_interfaces() -> None:
    async with serving(SOURCES, token="secret") as url:
        assert (await get(f"{url}/metrics", Host="proxy.example", Authorization="Bearer secret"))[0] == 200
    server = HttpServer("0.0.0.0", 0, SOURCES)
    try:
        port = (await server.start()).rpartition(":")[2]
        assert (await get(f"http://127.0.0.1:{port}/metrics", Host="node-0.cluster.example"))[0] == 200
    finally:
        await server.close()


def test_a_page_that_is_served_on_ipv4_is_not_announced_at_an_ipv6_address() -> None:
    assert page_url(Address("0.0.0.0:8400"), Address("[2001:db8::1]:7400")) == "http://127.0.0.1:8400/"
    assert page_url(Address("[::]:8400"), Address("[2001:db8::1]:7400")) == "http://[2001:db8::1]:8400/"
