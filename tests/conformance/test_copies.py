"""What a step costs whose model is on a device, and that its copies lose nothing, however slow or short of memory."""

from __future__ import annotations

import itertools
import sys
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.autograd.profiler import profile

import adpsgd_node.model_buffer.staged as staged_model_buffer
from adpsgd_node.errors import ModelError
from adpsgd_node.model_buffer import StagedModelBuffer
from adpsgd_node.model_buffer.staged import FRESH_STEPS, MAX_UNDER_WAY
from adpsgd_node.trainer.device.copy_engine import BlockingCopyEngine, Copy, Ticket
from adpsgd_node.trainer.device.staged import StagedReplica
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.exact_view import exact_view
from support.fake_cuda import FakeCuda
from support.replicas import Bound, bind

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("seeded")]

CHUNKS = 1000


def zeros(kind: str = "plain") -> nn.Module:
    """Make a model of 64 zeros: plain, in `channels_last`, or of a dtype."""
    model: nn.Module = nn.Conv2d(4, 4, 2, bias=False)
    nn.init.zeros_(model.weight)
    if kind == "channels_last":
        return model.to(memory_format=torch.channels_last)
    return model if kind == "plain" else model.to(getattr(torch, kind))


def receive(bound: Bound, value: float = 1.0) -> None:
    """As an exchange of the whole model does."""
    for chunk, (start, stop) in enumerate(bound.model_buffer.layout.chunks):
        bound.model_buffer.add_delta(chunk, np.full(stop - start, value, np.float32))


def test_a_step_without_a_wanted_copy_costs_the_device_nothing() -> None:
    bound = bind(nn.Sequential(nn.Linear(20, 20), nn.BatchNorm1d(20)), "staged-cuda")
    assert bound.cuda is not None
    for _ in range(4):
        bound.round()  # all that the beginning asks for
    launched = bound.cuda.launched
    with profile() as seen:  # that of `torch.profiler` takes seconds to import Inductor
        for _ in range(10):
            bound.replica.before_step()
            bound.replica.after_step()
    assert [event.key for event in seen.key_averages() if event.key.startswith(("aten", "cuda"))] == []
    assert bound.cuda.launched == launched


def test_what_an_exchange_of_a_large_model_brought_is_in_after_four_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staged_model_buffer, "SMALL_SLOT_BYTES", 0)
    model = nn.ParameterList([nn.Parameter(torch.zeros(64)) for _ in range(CHUNKS // 2)])
    bound = bind(model, "staged-cuda", chunk_bytes=128, max_device_bytes=CHUNKS // 20 * 128)
    receive(bound)
    for _ in range(4):
        assert bound.model_buffer.pending_count()
        bound.round()
    assert all(parameter.eq(1).all() for parameter in model.parameters())


def test_all_deltas_that_came_before_a_step_are_in_it_though_copies_take_their_time() -> None:
    """Three exchanges between two steps, as of a node that two others have called."""
    model = nn.Linear(16, 16, bias=False)
    nn.init.zeros_(model.weight)
    bound = bind(model, "staged-cuda", chunk_bytes=256)
    assert bound.cuda is not None
    for step in range(1, 5):
        for _ in range(3):
            receive(bound)
        bound.replica.before_step()
        assert model.weight.eq(3 * step).all()
        bound.replica.after_step()
        bound.cuda.finish()
        bound.replica.count_published()  # the script has called its node
        bound.model_buffer.process_slots()
        assert (bound.model_buffer.live[bound.place("weight")] == 3 * step).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_exchanges_get_the_parameters_after_the_step_that_followed_their_last_delta(dtype: torch.dtype) -> None:
    model = nn.Linear(16, 16, bias=False).to(dtype)
    nn.init.zeros_(model.weight)
    bound = bind(model, "staged-cuda", chunk_bytes=256)
    assert bound.cuda is not None
    receive(bound)
    bound.replica.before_step()
    with torch.no_grad():
        model.weight += 2
    bound.replica.after_step()
    bound.cuda.finish()
    bound.replica.count_published()
    bound.model_buffer.process_slots()
    assert (bound.view()[bound.place("weight")] == 3).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_all_deltas_reach_each_step_of_a_script_that_runs_ahead_of_its_device(dtype: torch.dtype) -> None:
    model = nn.Linear(16, 16, bias=False).to(dtype)
    nn.init.zeros_(model.weight)
    bound = bind(model, "staged-cuda", chunk_bytes=256)
    for step in (1, 2):
        receive(bound)
        bound.replica.before_step()
        assert model.weight.eq(step).all()
        bound.replica.after_step()  # no copy is complete yet


def test_a_model_of_mixed_dtypes_gets_its_deltas_though_cuda_copies_a_list_by_its_first_dtype(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def copy_as_cuda_did(targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
        for target, source in zip(targets, sources, strict=True):
            target.view(targets[0].dtype).copy_(source)

    dtypes = (torch.float16, torch.bfloat16, torch.float16, torch.float64)
    model = nn.ParameterList([nn.Parameter(torch.ones(8, dtype=dtype)) for dtype in dtypes])
    bound = bind(model, "staged-cuda", chunk_bytes=256)
    monkeypatch.setattr(torch, "_foreach_copy_", copy_as_cuda_did)
    receive(bound, 2.0)
    bound.round()
    assert [parameter.tolist() for parameter in model] == [[3.0] * 8] * len(dtypes)


@pytest.mark.parametrize("kind", ["channels_last", "float64"])
def test_full_memory_for_copies_after_a_step_keeps_no_later_delta_from_the_model(
    kind: str, monkeypatch: pytest.MonkeyPatch, recwarn: pytest.WarningsRecorder
) -> None:
    model = zeros(kind)
    bound = bind(model, "staged-cuda", chunk_bytes=256)
    assert isinstance(bound.replica, StagedReplica)
    assert bound.cuda is not None
    publish = bound.replica._publish

    def publish_without_memory(deltas: Mapping[int, Sequence[int]], summed: Collection[int] = ()) -> None:
        if not summed:  # only these need further memory
            raise RuntimeError("CUDA out of memory")
        publish(deltas, summed)

    monkeypatch.setattr(bound.replica, "_publish", publish_without_memory)
    for step in range(1, 6):
        receive(bound)
        bound.replica.before_step()
        assert model.weight.eq(step).all()
        bound.replica.after_step()
        bound.cuda.finish()
        bound.model_buffer.process_slots()
    assert "GPU memory is full" in str(recwarn.pop(RuntimeWarning).message)


def test_a_chunk_is_published_after_a_while_though_nobody_asks() -> None:
    now = [0.0]
    model = nn.Linear(8, 8)
    inventory = take_inventory(model)
    cuda, model_buffer = FakeCuda(), bind(model, "staged").model_buffer
    model_buffer = StagedModelBuffer.create(model_buffer.layout)
    replica = StagedReplica(
        inventory, model_buffer, cuda.engine(model_buffer.slot_memory), model_buffer.process_slots, clock=lambda: now[0]
    )
    replica.write_initial_values()
    replica.bind(from_live=False)
    with torch.no_grad():
        model.weight.fill_(3.0)
    for _ in range(5):
        replica.after_step()
    assert cuda.launched == 0
    now[0] = 5.0
    for _ in range(5):
        replica.after_step()
        cuda.finish()
        model_buffer.process_slots()
    assert (exact_view(model_buffer) == 3.0).sum() == 64


@pytest.mark.parametrize("pace", [1, 3, 16])
def test_a_reader_gets_recent_chunks_and_none_is_copied_long_before_it_is_read(pace: int) -> None:
    """pace: chunks read in a step, as over a slow link."""
    model = nn.Linear(64, 32, bias=False)
    nn.init.zeros_(model.weight)
    bound = bind(model, "staged")
    model_buffer, header, scratch = bound.model_buffer, bound.model_buffer.header, np.empty(16, np.float32)
    chunks = itertools.cycle(range(len(model_buffer.layout.chunks)))
    for step in range(1, 101):
        if step == 51:  # the pace is known by now
            published = header.published
        for chunk in itertools.islice(chunks, pace):
            assert model_buffer.read_view(chunk, scratch).min() >= header.step - FRESH_STEPS - 1
        model.weight.data += 1
        bound.replica.set_progress(step, step)
        bound.replica.after_step()
        header.step = step
        while model_buffer.process_slots():
            pass
    assert header.published - published <= 50 * pace + 2 * pace


class SlowCopies(BlockingCopyEngine):
    """Has a clock, which each publication advances by the next of `costs_s`."""

    def __init__(self, costs_s: Iterator[float]) -> None:
        self.now = 0.0
        self._costs_s = costs_s

    def to_host(self, copies: Sequence[Copy]) -> Ticket:
        self.now += next(self._costs_s)
        return super().to_host(copies)


def steps_lost(costs_s: Iterator[float], daemon_s: float = 0.0) -> list[int]:
    """Return how many steps of one second a kill would lose after each of 100, if nobody asks for chunks.

    daemon_s: the time that the daemon takes for each published model.
    """
    model = nn.Linear(8, 8, bias=False)
    nn.init.zeros_(model.weight)
    engine, model_buffer = SlowCopies(costs_s), bind(model, "staged").model_buffer
    assert isinstance(model_buffer, StagedModelBuffer)
    replica = StagedReplica(
        take_inventory(model), model_buffer, engine, model_buffer.process_slots, clock=lambda: engine.now
    )
    replica.bind(from_live=False)
    lost = []
    for step in range(1, 101):
        engine.now += 1.0
        replica.before_step()
        model.weight.data += 1
        replica.set_progress(step, step)
        replica.after_step()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(staged_model_buffer, "time", SimpleNamespace(thread_time=iter([0.0, daemon_s]).__next__))
            model_buffer.process_slots()
        assert (model_buffer.live == model_buffer.published_progress()[0]).all()
        lost.append(step - model_buffer.published_progress()[0])
    return lost


@pytest.mark.parametrize(
    ("first_s", "then_s", "most"),
    [
        ([], [0.004], 0),
        ([], [0.009], 1),
        ([], [0.099], 19),
        pytest.param([], [60.0, 0.001, 0.001, 0.001], 0, id="a script that is stopped during a copy"),
        pytest.param([0.05] * MAX_UNDER_WAY, [0.001], 0, id="slow first copies to new memory"),
    ],
)
def test_the_model_is_published_as_often_as_a_hundredth_of_the_time_allows(
    first_s: list[float], then_s: list[float], most: int
) -> None:
    """The daemon's copy counts as much as the trainer's."""
    assert max(steps_lost(itertools.chain(first_s, itertools.cycle(then_s)))) == most


@pytest.mark.parametrize(("daemon_s", "most"), [(0.005, 0), (0.195, 19)])
def test_the_daemons_time_limits_publishing_where_the_script_only_queues_copies(daemon_s: float, most: int) -> None:
    assert max(steps_lost(itertools.repeat(0.0001), daemon_s)) == most


def calls_of_a_step(bound: Bound) -> int:
    """Return the number of Python and C calls in the replica's part of one step."""
    events: list[str] = []
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        bound.replica.count_published()
        bound.replica.before_step()
        bound.replica.after_step()
    finally:
        sys.setprofile(None)
    return events.count("call") + events.count("c_call")


@pytest.mark.parametrize("kind", ["shared", "staged-cuda"])
def test_the_calls_of_a_step_without_deltas_or_requests_do_not_grow_with_the_model(kind: str) -> None:
    counts = []
    for layers in (2, 40):
        model = nn.Sequential(*(nn.BatchNorm1d(4) for _ in range(layers)))
        for layer in model:
            layer.register_buffer("own", torch.zeros(4))
        bound = bind(model, kind)
        bound.replica.after_step()
        counts.append(calls_of_a_step(bound))
    assert counts[0] == counts[1] <= 45


def test_a_nodes_own_buffer_may_change_its_shape_between_steps_without_copies() -> None:
    model = nn.Linear(4, 4)
    model.register_buffer("observed", torch.zeros(2))
    bound = bind(model, "staged")
    bound.replica.after_step()
    model.observed = torch.ones(5)
    for _ in range(4):
        bound.replica.before_step()
        bound.replica.after_step()
    receive(bound)
    bound.round()
    assert model.observed.tolist() == [1.0] * 5


def test_a_step_that_is_captured_in_a_graph_is_refused_by_name() -> None:
    bound = bind(nn.Linear(4, 4), "staged-cuda")
    assert bound.cuda is not None
    bound.cuda.recording = True
    with pytest.raises(ModelError, match="captured in a CUDA graph"):
        bound.replica.before_step()


def test_host_memory_that_the_driver_does_not_lock_is_copied_while_the_script_waits_and_says_so() -> None:
    cuda, model_buffer = FakeCuda(), StagedModelBuffer.create(bind(nn.Linear(4, 4), "staged").model_buffer.layout)
    cuda.refuses = True
    with pytest.warns(RuntimeWarning, match=r"cannot page-lock 0 MiB .* makes the training loop wait"):
        engine = cuda.engine(model_buffer.slot_memory)
    source = torch.arange(4.0)
    assert engine.to_host([(torch.from_numpy(model_buffer.updates)[:4], source)]).done()
    assert model_buffer.updates[:4].tolist() == source.tolist()
    assert cuda.waited == 1
    engine.close()


def test_memory_that_the_script_gives_back_is_not_reused_before_it_is_copied() -> None:
    cuda, model_buffer = FakeCuda(), StagedModelBuffer.create(bind(nn.Linear(4, 4), "staged").model_buffer.layout)
    engine = cuda.engine(model_buffer.slot_memory)
    engine.to_host([(torch.from_numpy(model_buffer.updates)[:4], torch.arange(4.0))])  # nobody keeps the ticket either
    cuda.finish()
    assert model_buffer.updates[:4].tolist() == [0.0, 1.0, 2.0, 3.0]


@pytest.mark.parametrize("seed", range(20))
def test_copies_that_take_their_time_lose_tear_and_double_nothing(seed: int) -> None:
    """Steps and deltas are whole numbers, so that every sum is exact."""
    model = nn.Linear(20, 16, bias=False)
    nn.init.zeros_(model.weight)
    bound = bind(model, "staged-cuda", chunk_bytes=64, max_device_bytes=256)
    assert bound.cuda is not None
    draw = np.random.default_rng(seed)
    received, stepped = 0.0, 0
    for number in range(40):
        if draw.random() < 0.5:
            receive(bound, 2.0**10)
            received += 2.0**10
        if draw.random() < 0.5:
            first = int(draw.integers(15))
            bound.model_buffer.request_publication(range(first, first + 5))
        bound.replica.before_step()
        with torch.no_grad():
            model.weight += 1
        stepped = number + 1
        bound.replica.set_progress(stepped, stepped)
        bound.replica.after_step()
        bound.model_buffer.header.step = stepped
        bound.model_buffer.process_slots()
        bound.cuda.advance(40)
        steps_in = exact_view(bound.model_buffer)[bound.place("weight")] - received
        assert ((steps_in >= 0) & (steps_in <= stepped)).all()
    bound.replica.flush()
    assert (exact_view(bound.model_buffer)[bound.place("weight")] == received + stepped).all()
    bound.replica.release()
    assert not bound.cuda.registered


@pytest.mark.parametrize("kind", ["plain", "float64", "channels_last"])
def test_a_device_that_runs_out_of_memory_at_any_call_costs_a_step_of_delay_and_no_delta(
    kind: str, recwarn: pytest.WarningsRecorder
) -> None:
    """Whole numbers: a delta that is lost, torn or doubled shows."""
    for call in range(1, 60):
        model = zeros(kind)
        bound = bind(model, "staged-cuda", max_device_bytes=64 * 2)
        assert bound.cuda is not None
        receive(bound, 1024.0)
        bound.cuda.fail_at = call
        for number in range(12):
            bound.round(lambda weight=model.weight.data: weight.add_(1))
            if number == 3:
                receive(bound, 1024.0)
        bound.cuda.fail_at = 0
        bound.replica.flush()
        assert (exact_view(bound.model_buffer) == 2048.0 + 12).all()
        bound.replica.release()
    assert any("GPU memory is full" in str(warning.message) for warning in recwarn.list)


def test_a_thread_that_asks_whether_to_stop_leaves_the_copies_alone() -> None:
    """A device must not be called by other threads, and `flush` goes through the same copies."""
    node = object.__new__(Node)
    counted: list[int] = []
    node._thread, node._replica = threading.get_ident(), SimpleNamespace(count_published=lambda: counted.append(1))
    other = threading.Thread(target=node._count_published)
    other.start()
    other.join()
    assert not counted
    node._count_published()
    assert counted
