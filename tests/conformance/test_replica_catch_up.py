"""Every kind of replica can take in all that exchanges brought at once, and publish all of it: what rounds need."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from support.replicas import Bound, bind, whole


def published(bound: Bound) -> np.ndarray:
    chunks = range(len(bound.model_buffer.layout.chunks))
    return np.concatenate([bound.model_buffer.live_chunk(chunk).copy() for chunk in chunks])


@pytest.mark.parametrize("room", [256, 1 << 20], ids=["few chunks at a time", "all chunks at once"])
def test_all_that_came_is_in_the_model_and_then_in_what_is_published(kind: str, room: int) -> None:
    torch.manual_seed(3)
    made = whole(nn.Sequential(nn.Linear(12, 12), nn.Linear(12, 12)))
    before = {name: value.detach().clone() for name, value in made.named_parameters()}
    bound = bind(made, kind, max_device_bytes=room)
    bound.replica.catch_up()  # with nothing
    assert all(torch.equal(value, before[name]) for name, value in made.named_parameters())
    for turn in range(1, 4):
        for name in before:
            bound.add(name, 2.0)
        bound.replica.catch_up()
        bound.replica.before_step()
        for name, value in made.named_parameters():
            assert torch.equal(value.detach(), before[name] + 2.0 * turn), (name, turn)
        with torch.no_grad():
            for value in made.parameters():
                value += 1.0
        bound.replica.after_step()
        bound.replica.flush()
        for name, value in made.named_parameters():
            before[name] += 1.0
            np.testing.assert_array_equal(published(bound)[bound.place(name)], value.detach().numpy(force=True).ravel())
        assert bound.model_buffer.pending_count() == 0
