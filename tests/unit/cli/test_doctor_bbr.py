"""`doctor` says how to allow the congestion control `machine`."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from adpsgd_cli.doctor import machine
from adpsgd_cli.doctor.finding import Severity
from adpsgd_cli.doctor.machine import check_bbr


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

    folder, file = tmp_path / "kernel/net/ipv4", tmp_path / machine.ALLOWED.name
    folder.mkdir(parents=True)
    (folder / (module or "tcp_vegas.ko")).touch()
    if allowed is not None:
        file.write_text(allowed)
    monkeypatch.setattr(machine, "use_bbr", answer)
    monkeypatch.setattr(machine, "MODULES", tmp_path)
    monkeypatch.setattr(machine, "ALLOWED", file)
    found = list(check_bbr())
    assert [finding.outcome for finding in found] == [Severity.HINT] * bool(hint)
    assert all(hint in finding.fact for finding in found)
