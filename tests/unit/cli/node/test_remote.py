"""`status --url` and `explain --url` ask a node on another machine, and believe nothing of what comes."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from adpsgd_cli.node.lookup import NodeSelector
from adpsgd_cli.node.remote import ASK_TIMEOUT_S, MAX_ANSWER_BYTES, RemoteNode, remote_node
from adpsgd_node.daemon.control.http import HttpServer, HttpSources
from adpsgd_node.daemon.status.status_json import to_json
from adpsgd_node.errors import AdpsgdError, ConfigError
from support.patience import on_clock
from support.status import example_status

TOKEN = "0123456789abcdef0123456789abcdef"


@pytest.fixture
async def page(monkeypatch: pytest.MonkeyPatch):
    """A server on another machine; tests change the status that it answers."""
    monkeypatch.setattr("adpsgd_cli.node.remote.ASK_TIMEOUT_S", on_clock(ASK_TIMEOUT_S))
    page = SimpleNamespace(status=to_json(example_status()))
    sources = HttpSources(
        metrics=bytes, unready=lambda: None, status=str, status_json=lambda: page.status, explanation=lambda: "Trains."
    )
    page.server = HttpServer("127.0.0.1", 0, sources, token=TOKEN)
    page.url = f"http://{await page.server.start()}"
    yield page
    await page.server.close()


async def test_status_of_another_machine_is_whole(page, tmp_path: Path) -> None:
    with pytest.raises(AdpsgdError, match="asks for a password: .* --http-token-file"):
        await RemoteNode(page.url, "").status()
    (tmp_path / "token").write_text(TOKEN)
    node = remote_node(page.url + "/", tmp_path / "token", NodeSelector())
    status = await node.status()
    assert to_json(status) == to_json(example_status())
    assert [entry.member for entry in status.members] == [entry.member for entry in example_status().members]
    assert await node.explanation() == "Trains."


@pytest.mark.parametrize(
    "wrong",
    [{"node": "\x1b[2J"}, {"state": "weird"}, {"members": 7}, {"step": "many"}, {"step": -1}, {"encounters": [{}]}],
    ids=str,
)
async def test_what_is_no_status_is_refused(page, wrong: dict[str, object]) -> None:
    page.status = {**page.status, **wrong}
    with pytest.raises(AdpsgdError, match="is not a node's status page"):
        await RemoteNode(page.url, TOKEN).status()


async def test_a_node_of_another_release_is_named(page) -> None:
    page.status = {"node": "a", "run": "r", "version": "99.0\x1b[2J"}
    with pytest.raises(AdpsgdError, match=r"a of run r runs adpsgd-node 99\.0[^\x1b]*in a browser"):
        await RemoteNode(page.url, TOKEN).status()


async def test_endless_answer_is_given_up(page) -> None:
    page.status = {"node": "x" * MAX_ANSWER_BYTES}
    with pytest.raises(AdpsgdError, match="is not a node's status page"):
        await RemoteNode(page.url, TOKEN).status()


async def test_silent_machine_is_named_with_what_its_node_may_want(page) -> None:
    await page.server.close()
    with pytest.raises(
        AdpsgdError, match=f"{page.url.removeprefix('http://')}: Connection refused. .*--http 0.0.0.0:8400"
    ):
        await RemoteNode(page.url, "").status()


@pytest.mark.parametrize(
    "url", ["ftp://gpu-a", "http://", "http://gpu-a:99999", "http://gpu-a:8400/?x", "http://a b:1/\n"]
)
def test_what_is_no_url_is_refused(url: str) -> None:
    with pytest.raises(ConfigError, match="expected the address of a node's status page"):
        remote_node(url, None, NodeSelector())


def test_address_without_http_is_understood() -> None:
    assert remote_node("gpu-a:8400", None, NodeSelector()).url == "http://gpu-a:8400"


@pytest.mark.parametrize("command", ["status", "explain"])
def test_url_and_a_name_do_not_go_together(cli, command: str) -> None:
    assert "--url names one node already" in cli.error(command, "n1", "--url=http://127.0.0.1:0")
    assert "give the --url" in cli.error(command, "--http-token-file=x")
