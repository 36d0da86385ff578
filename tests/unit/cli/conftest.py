"""The command line, as a user types it."""

from __future__ import annotations

import sys

import pytest

from adpsgd_cli.main import main


class Cli:
    """Runs `adpsgd-node` in this process, and keeps what the last command printed."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
        self._monkeypatch, self._capfd = monkeypatch, capfd
        self.out = self.err = ""

    def __call__(self, *arguments: object, code: int = 0) -> str:
        """Run a command that must end with this exit code, and return its standard output."""
        self._monkeypatch.setattr(sys, "argv", ["adpsgd-node", *map(str, arguments)])
        with pytest.raises(SystemExit) as ended:
            main()
        self.out, self.err = self._capfd.readouterr()
        assert ended.value.code == code, self.out + self.err
        return self.out

    def error(self, *arguments: object, code: int = 2) -> str:
        """Run a command that must end with an error of the program, by default a `ConfigError`; return its message."""
        self(*arguments, code=code)
        assert self.err.startswith("adpsgd-node: ")
        return self.err


@pytest.fixture
def cli(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Cli:
    monkeypatch.setenv("COLUMNS", "200")
    return Cli(monkeypatch, capfd)
