"""A script stands still while its daemon copies the parameters, and no longer than its limit."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import nn

import adpsgd_node
from adpsgd_node.model_buffer import Header
from adpsgd_node.model_buffer.header import HEADER_BYTES
from adpsgd_node.trainer.pause import MAX_WAIT_S, Pause
from support.exact_view import exact_view
from support.fake_daemon import FakeDaemon

LONG_S = 20.0


@pytest.mark.parametrize("staged", [False, True], ids=["shared", "staged"])
def test_the_model_buffer_holds_the_model_while_the_script_stands_still(
    staged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch.manual_seed(5)
    daemon = FakeDaemon()
    monkeypatch.setenv("ADPSGD_TRAINER_FD", str(daemon.start()))
    model = nn.Linear(4, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    copies: list[np.ndarray] = []

    def copy() -> None:
        header = daemon.model_buffer.header
        for _ in range(int(LONG_S / 0.001)):
            if header.paused == 7:
                break
            threading.Event().wait(0.001)
        copies.append(exact_view(daemon.model_buffer))
        header.pause = 0
        os.eventfd_write(daemon.wake_event, 1)

    with adpsgd_node.join(model, optimizer, staged=staged) as node:
        model(torch.ones(2, 4)).square().sum().backward()
        optimizer.step()
        daemon.model_buffer.header.pause = 7
        copying = threading.Thread(target=copy)
        copying.start()
        optimizer.step()
        after = model.weight.detach().numpy().copy()
        copying.join()
        assert (node.step, daemon.model_buffer.header.paused) == (2, 0)
        placement = next(p for p in daemon.model_buffer.layout.placements if p.spec.name == "weight")
        assert np.array_equal(copies[0][placement.start : placement.stop], after.reshape(-1))
        optimizer.step()
    daemon.join()


def test_a_script_whose_daemon_hangs_goes_on_after_its_limit() -> None:
    header, now, published = Header(np.zeros(HEADER_BYTES, np.uint8)), [0.0], []
    event = os.eventfd(0, os.EFD_NONBLOCK)

    def wait(holds: Callable[[], bool]) -> None:
        while not holds():
            assert header.paused == 3
            now[0] += 1.0

    header.paused = 2  # left by an earlier life
    pause = Pause(header, lambda: published.append(now[0]), wait, event, clock=lambda: now[0])
    assert (header.paused, pause.check()) == (0, 0.0)
    header.pause = 3
    assert pause.check() == MAX_WAIT_S
    assert (header.paused, published, os.eventfd_read(event)) == (0, [0.0], 1)
    assert pause.check() == 0.0, "it stands still once for each copy"
    os.close(event)
