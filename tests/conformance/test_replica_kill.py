"""However steps, exchanges, rebases and kills interleave, no way of keeping a model loses or doubles a delta."""

from __future__ import annotations

from itertools import product
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import nn

import adpsgd_node.model_buffer.staged as staged_model_buffer
import adpsgd_node.trainer.device.copying as copying_module
import adpsgd_node.trainer.device.staged as staged_module
from adpsgd_node.model_buffer import DeltaApplier, SharedModelBuffer, StagedModelBuffer
from adpsgd_node.model_buffer.shared import RECEIVED_BUFFER
from support.exact_view import exact_view
from support.interruption import run_until_line
from support.replicas import CASES, DTYPES, KINDS, Bound, bind, whole
from support.seeds import slices

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("seeded")]


EVENTS = st.lists(
    st.one_of(
        st.tuples(st.just("step"), st.integers(-3, 3), st.just(0)),
        st.tuples(st.just("add"), st.integers(0, 5), st.integers(0, 1 << 20)),
        st.tuples(st.just("rebase"), st.integers(0, 5), st.just(0)),
        st.tuples(st.just("advance"), st.sampled_from([1, 20, 1000, 1000]), st.just(0)),
        st.tuples(st.sampled_from(["ask", "tend", "tend"]), st.integers(0, 5), st.just(0)),
    ),
    min_size=8,
    max_size=40,
)


ROOMS = [(1, 1 << 20), (256, 0), (256, 512), (1 << 20, 1 << 20)]
"""Bytes on the device, and of small slots."""
STRIDE = 5
"""Of so many kill points, one is tried for every change, and all in a campaign."""


def rooms_of_cases() -> list[Any]:
    """Give each kind and each dtype every room once; only a campaign has all their combinations."""
    found = []
    for (kind, dtype), (number, room) in product(CASES, enumerate(ROOMS)):
        always = number == (KINDS.index(kind) + DTYPES.index(dtype)) % len(ROOMS)
        marks = [] if always else [pytest.mark.campaign]
        found.append(pytest.param((kind, dtype), *room, marks=marks, id=f"{kind}-{dtype}-{number}"))
    return found


@pytest.mark.parametrize(("case", "max_device_bytes", "small_slot_bytes"), rooms_of_cases())
@settings(max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(events=EVENTS)
def test_no_delta_is_lost_or_doubled_under_any_interleaving_and_at_any_kill(
    monkeypatch: pytest.MonkeyPatch,
    case: tuple[str, torch.dtype],
    max_device_bytes: int,
    small_slot_bytes: int,
    events: list[tuple[str, int, int]],
) -> None:
    """Steps and deltas are whole numbers, so that every sum is exact; every element of a model buffer that a kill
    leaves must be at one of the steps made so far, whatever deltas were applied."""
    monkeypatch.setattr(staged_model_buffer, "SMALL_SLOT_BYTES", small_slot_bytes)
    kind, dtype = case
    model = nn.Linear(20, 4, bias=False).to(dtype)
    with torch.no_grad():
        model.weight.zero_()
    bound = bind(model, kind, max_device_bytes=max_device_bytes)
    received = np.zeros(bound.model_buffer.layout.elements)
    reached = [0]
    for what, number, seed in events:
        if what == "step":
            bound.replica.before_step()
            assert_recoverable(bound, received, reached)
            with torch.no_grad():
                model.weight += number
            reached.append(reached[-1] + number)
            bound.replica.after_step()
            bound.model_buffer.header.step += 1
        elif what == "add":
            chunk = number % len(bound.model_buffer.layout.chunks)
            start, stop = bound.model_buffer.layout.chunks[chunk]
            delta = np.random.default_rng(seed).integers(-2, 3, stop - start).astype(np.float32)
            bound.model_buffer.add_delta(chunk, delta)
            received[start:stop] += delta
        elif what == "rebase":
            if isinstance(bound.model_buffer, SharedModelBuffer):
                bound.model_buffer.rebase(number % len(bound.model_buffer.layout.chunks))
        elif what == "ask":
            bound.model_buffer.request_publication(range(number, len(bound.model_buffer.layout.chunks)))
        elif what == "tend":
            bound.model_buffer.process_slots()
        else:
            bound.advance(number)
        assert_recoverable(bound, received, reached)
    bound.replica.flush()
    weights = bound.place("weight")
    expected = reached[-1] + received[weights]
    assert np.array_equal(exact_view(bound.model_buffer)[weights], expected)
    assert np.array_equal(bound.view()[weights], expected)
    bound.replica.load_final_values()
    assert np.array_equal(model.weight.detach().float().reshape(-1).numpy(force=True), expected)
    assert bound.model_buffer.pending_count() == 0 or isinstance(bound.model_buffer, StagedModelBuffer)


def assert_recoverable(bound: Bound, received: np.ndarray, reached: list[int]) -> None:
    """A trainer that starts now, after a kill of this one, would find all that was received, on top of some step."""
    assert np.isin((exact_view(bound.model_buffer) - received)[bound.place("weight")], reached).all()


def rebase(bound: Bound) -> None:
    if isinstance(bound.model_buffer, SharedModelBuffer):
        for chunk in range(len(bound.model_buffer.layout.chunks)):
            bound.model_buffer.rebase(chunk)


def test_a_rebased_chunk_is_followed_within_a_few_steps_and_its_deltas_reach_the_model() -> None:
    model = whole(nn.Linear(20, 4, bias=False))
    weight = model.weight.detach().clone()
    bound = bind(model, "shared")
    assert isinstance(bound.model_buffer, SharedModelBuffer)
    for number in range(1, 4):
        bound.add("weight", 1.0)
        rebase(bound)
        bound.add("weight", 2.0)
        for _ in range(8):
            bound.round()
            assert np.array_equal(bound.view()[bound.place("weight")], weight.reshape(-1).numpy() + 3 * number)
        assert bound.model_buffer.received_buffer.tolist() == [number % 2] * len(bound.model_buffer.layout.chunks)
        assert not bound.model_buffer.rebasing(0)
        assert bound.model_buffer.pending_count() == 0
        assert torch.equal(model.weight, weight + 3 * number)


@pytest.mark.parametrize("turn", slices(STRIDE, 1, 1))
@pytest.mark.parametrize("dtype", [torch.float32, pytest.param(torch.bfloat16, marks=pytest.mark.slow)])
def test_a_trainer_killed_before_any_line_leaves_a_model_buffer_that_lost_nothing(
    kind: str, dtype: torch.dtype, turn: int
) -> None:
    if kind == "shared" and dtype is not torch.float32:
        return  # such a model is always copied
    ended, ordinal = False, (turn + KINDS.index(kind)) % STRIDE  # kinds share most lines, so they take turns
    turned: list[bool] = []
    while not ended:
        model = whole(nn.Linear(20, 4, bias=False)).to(dtype)
        bound = bind(model, kind, chunk_bytes=192)
        initial, received = exact_view(bound.model_buffer), np.zeros(bound.model_buffer.layout.elements)

        def train(bound: Bound = bound, received: np.ndarray = received) -> None:
            for number in range(12):
                bound.add("weight", 2.0**number)
                received[bound.place("weight")] += 2.0**number
                if number in (0, 5):
                    rebase(bound)
                bound.round()
                if isinstance(bound.model_buffer, SharedModelBuffer):
                    turned.append(bool((bound.model_buffer.buffers & RECEIVED_BUFFER).any()))
                else:
                    turned.append(bool(bound.model_buffer.header.updates_applied))

        ended = run_until_line(train, ordinal, DeltaApplier, staged_module, copying_module)
        bound.model_buffer.recover()
        assert np.array_equal(exact_view(bound.model_buffer), initial + received), f"killed before line event {ordinal}"
        assert np.array_equal(taken_over(bound, dtype), initial + received)
        ordinal += STRIDE if ordinal < 200 else 13 * STRIDE  # the steps repeat themselves
    assert ordinal > 100
    assert any(turned), "no trainer came as far as to publish a delta"


def taken_over(bound: Bound, dtype: torch.dtype) -> np.ndarray:
    """Return the view once the next trainer has begun with what the last one left, and taken all in."""
    if isinstance(bound.model_buffer, SharedModelBuffer):
        apply_deltas = DeltaApplier(bound.model_buffer)
        apply_deltas.apply_deltas()
        assert not bound.model_buffer.rebasing(0)
        return bound.model_buffer.live
    model = nn.Linear(20, 4, bias=False).to(dtype)
    again = bind(model, "staged", model_buffer=bound.model_buffer)
    again.replica.flush()
    assert bound.model_buffer.pending_count() == 0
    weights = bound.place("weight")
    trained = model.weight.detach().reshape(-1).cpu().float().numpy()
    assert np.array_equal(trained, bound.model_buffer.live[weights])
    # Two deltas that are under way together are rounded one by one, and both errors wait for the next delta.
    assert np.allclose(trained, bound.view()[weights], rtol=torch.finfo(dtype).eps, atol=0)
    return exact_view(bound.model_buffer)
