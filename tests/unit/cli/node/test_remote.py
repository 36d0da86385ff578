"""`status --url` and `explain --url` ask a node on another machine, and believe nothing of what comes."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from adpsgd_cli.main import main
from adpsgd_cli.node.lookup import NodeSelector
from adpsgd_cli.node.remote import MAX_ANSWER_BYTES, RemoteNode, remote_node
from adpsgd_node.daemon.control.http import HttpServer, HttpSources
from adpsgd_node.daemon.status.status_json import to_json
from adpsgd_node.errors import AdpsgdError, ConfigError
from support.status import example_status

TOKEN = "0123456789abcdef0123456789abcdef"


class Page:
    """What a server on another machine answers; tests change it."""

    def __init__(self) -> None:
        self.status: dict[str, object] = to_json(example_status())
        self.url = ""

    def sources(self) -> HttpSources:
        return HttpSources(
            metrics=lambda: b"",
            unready=lambda: None,
            status=lambda: "",
            status_json=lambda: self.status,
            explanation=lambda: "node-0 of run demo trains.",
        )


@pytest.fixture
async def page() -> AsyncIterator[Page]:
    page = Page()
    server = HttpServer("127.0.0.1", 0, page.sources(), token=TOKEN)
    page.url = f"http://{await server.start()}"
    yield page
    await server.close()


async def test_status_of_another_machine_is_whole(page: Page) -> None:
    status = await RemoteNode(page.url, TOKEN).status()
    assert to_json(status) == to_json(example_status())
    assert [entry.member for entry in status.members] == [entry.member for entry in example_status().members]


async def test_explanation_comes_from_there(page: Page) -> None:
    assert await RemoteNode(page.url, TOKEN).explanation() == "node-0 of run demo trains."


async def test_password_is_asked_for(page: Page, tmp_path: Path) -> None:
    with pytest.raises(AdpsgdError, match="asks for a password: give the file that holds it with --http-token-file"):
        await RemoteNode(page.url, "").status()
    (tmp_path / "token").write_text(TOKEN)
    node = remote_node(page.url + "/", tmp_path / "token", NodeSelector())
    assert node is not None
    assert (await node.status()).run_id == "demo"


@pytest.mark.parametrize(
    "wrong",
    [{"node": "\x1b[2J"}, {"state": "weird"}, {"members": 7}, {"step": "many"}, {"step": -1}, {"encounters": [{}]}],
    ids=str,
)
async def test_what_is_no_status_is_refused(page: Page, wrong: dict[str, object]) -> None:
    page.status = {**page.status, **wrong}
    with pytest.raises(AdpsgdError, match="whose status this command cannot read"):
        await RemoteNode(page.url, TOKEN).status()


async def test_endless_answer_is_given_up(page: Page) -> None:
    page.status = {"node": "x" * MAX_ANSWER_BYTES}
    with pytest.raises(AdpsgdError, match="is not a node's status page"):
        await RemoteNode(page.url, TOKEN).status()


async def test_silent_machine_is_named_with_what_its_node_may_want() -> None:
    server = HttpServer("127.0.0.1", 0, Page().sources())
    address = await server.start()
    await server.close()
    with pytest.raises(AdpsgdError, match=f"{address}: Connection refused. .*--http 0.0.0.0:8400"):
        await RemoteNode(f"http://{address}", "").status()


@pytest.mark.parametrize(
    "url", ["ftp://gpu-a", "http://", "http://gpu-a:99999", "http://gpu-a:8400/?x", "http://a b:1/\n"]
)
def test_what_is_no_url_is_refused(url: str) -> None:
    with pytest.raises(ConfigError, match="expected the address of a node's status page"):
        remote_node(url, None, NodeSelector())


def test_address_without_http_is_understood() -> None:
    node = remote_node("gpu-a:8400", None, NodeSelector())
    assert node is not None
    assert node.url == "http://gpu-a:8400"


@pytest.mark.parametrize("command", ["status", "explain"])
def test_url_and_a_name_do_not_go_together(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    for arguments, message in (
        (["n1", "--url=http://gpu-a:8400"], "--url names one node already"),
        (["--http-token-file=x"], "give the --url of that node too"),
    ):
        monkeypatch.setattr(sys, "argv", ["adpsgd-node", command, *arguments])
        with pytest.raises(SystemExit) as ended:
            main()
        assert ended.value.code == 2
        assert message in capsys.readouterr().err


def test_a_status_without_encounters_is_json_that_is_read_again() -> None:
    plain = json.loads(json.dumps(to_json(replace(example_status(), encounters=()))))
    assert plain["encounters"] == []
