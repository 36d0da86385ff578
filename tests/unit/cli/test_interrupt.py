"""Commands leave Ctrl-C to Typer, and their help promises exit code 130 for it."""

from __future__ import annotations

import pytest
from typer.testing import CliRunner

from adpsgd_cli.main import build
from adpsgd_cli.node import checkpoint


def test_an_interrupted_command_ends_with_130_and_prints_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(checkpoint, "find_node", interrupted)
    result = CliRunner().invoke(build("checkpoint"), ["checkpoint"])
    assert (result.exit_code, result.output) == (130, "")
