"""`--detach` shows what a start in the foreground shows."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

from adpsgd_cli.up import detach
from adpsgd_node.config import compose
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.telemetry.node_output import NodeOutput
from support.status import example_status


async def test_the_token_is_printed_once_and_before_the_first_step(monkeypatch, capsys, tmp_path) -> None:
    phases, printed = iter([Phase.JOINING, Phase.IDLE, Phase.IDLE, Phase.TRAINING]), []

    async def status(*_):
        printed.append(capsys.readouterr().out)
        return replace(example_status(), self_member=replace(example_status().self_member, phase=next(phases)))

    monkeypatch.setattr(detach, "_status", status)
    monkeypatch.setattr(detach, "_pass_on", Mock())
    monkeypatch.setattr(detach, "socket_path", Mock())
    monkeypatch.setattr(detach, "runtime_dir", lambda: tmp_path)
    monkeypatch.setattr(detach, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(detach, "request_invitation", AsyncMock(return_value="token"))
    assert await detach._wait(Mock(poll=lambda: None), 0, [compose(NodeConfig, None, {}, {})], 0.0, invite=True) == 0
    assert [*printed, capsys.readouterr().out] == ["", "", "token\n", "", ""]


def test_the_pipe_to_a_terminal_gets_sentences_but_no_live_line(monkeypatch) -> None:
    monkeypatch.setattr("adpsgd_node.telemetry.node_output.is_for_people", lambda: True)
    writer = Mock(terminals=())
    output = NodeOutput(writer, terminal=True)
    output.live("42%")
    output.tell("Node a")
    writer.live.assert_not_called()
    writer.error.assert_called_once_with("Node a")
