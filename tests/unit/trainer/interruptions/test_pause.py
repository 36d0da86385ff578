"""A script stands still while its daemon copies the parameters, and no longer than its limit."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

import numpy as np
import pytest
from torch import nn

from adpsgd_node.trainer.interruptions.pause import MAX_WAIT_S, Pause
from support.exact_view import exact_view
from support.joined_script import Start, Training, fake_daemons, new_header, until

start = pytest.fixture(fake_daemons)


@pytest.mark.parametrize("staged", [False, True], ids=["shared", "staged"])
def test_the_model_buffer_holds_the_model_while_the_script_stands_still(start: Start, staged: bool) -> None:
    daemon, run, copies = start(), Training(nn.Linear(4, 3)), []

    def copy() -> None:
        until(lambda: header.paused == 7)
        copies.append(exact_view(daemon.model_buffer))
        header.pause = 0
        os.eventfd_write(daemon.wake_event, 1)

    with run.join(staged=staged) as node:
        header = daemon.model_buffer.header
        run.train()
        header.pause = 7
        copying = threading.Thread(target=copy)
        copying.start()
        run.train()
        after = run.model.weight.detach().numpy().copy()
        copying.join()
        assert (node.step, header.paused) == (2, 0)
        placement = next(p for p in daemon.model_buffer.layout.placements if p.spec.name == "weight")
        assert np.array_equal(copies[0][placement.start : placement.stop], after.reshape(-1))
        run.train()


def test_a_script_whose_daemon_hangs_goes_on_after_its_limit() -> None:
    header, now, published = new_header(), [0.0], []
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
