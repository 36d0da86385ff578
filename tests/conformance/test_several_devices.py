"""A model whose tensors lie on two GPUs gets all deltas and is published whole, however their copies interleave."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from adpsgd_node.model_buffer import Layout, StagedModelBuffer
from adpsgd_node.trainer.device.copy_engine import BlockingCopyEngine, CopyEngine
from adpsgd_node.trainer.device.engine_group import EngineGroup, engine_for
from adpsgd_node.trainer.device.staged import StagedReplica
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.exact_view import exact_view
from support.fake_cuda import CPU, FakeCuda
from support.replicas import Bound

SECOND = torch.device("cpu", 1)


class OnSecond(nn.Parameter):
    """A parameter that claims to be on a second device."""

    device = SECOND


class TwoGpus(EngineGroup):
    """Finds a tensor's device by its memory, as the views of an `OnSecond` say that they are on the CPU."""

    def __init__(self, cuda: FakeCuda, memory: np.ndarray) -> None:
        super().__init__({device: cuda.engine(memory) for device in (CPU, SECOND)})
        self.on_second: list[torch.Tensor] = []

    def _engine_of(self, tensor: torch.Tensor) -> CopyEngine:
        address = tensor.untyped_storage().data_ptr()
        second = any(one.untyped_storage().data_ptr() == address for one in self.on_second)
        return self._engines[SECOND if second else CPU]


def zeros(dtype: torch.dtype = torch.float32, *, split: bool = True) -> nn.ParameterList:
    """Make a model in whose chunks of 32 elements the devices take turns; some chunks are on only one."""
    sizes = (16, 48, 80, 16, 16, 96, 16)
    kinds = [OnSecond if split and at % 2 else nn.Parameter for at in range(len(sizes))]
    dtypes = [dtype if at % 3 else torch.float32 for at in range(len(sizes))]
    return nn.ParameterList([k(torch.zeros(size, dtype=d)) for k, size, d in zip(kinds, sizes, dtypes, strict=True)])


def bind(model: nn.Module, seed: int = 0, rows: int = 3) -> Bound:
    inventory, cuda = take_inventory(model), FakeCuda(seed)
    model_buffer = StagedModelBuffer.create(Layout.build(inventory.specs, 128))
    engine = TwoGpus(cuda, model_buffer.slot_memory)
    replica = StagedReplica(
        inventory, model_buffer, engine, model_buffer.process_slots, max_device_bytes=128 * rows, clock=lambda: 0.0
    )
    engine.on_second = [replica._stagings[1].memory, *(one for one in model.parameters() if one.device == SECOND)]
    replica.write_initial_values()
    replica.bind(from_live=False)
    return Bound(model_buffer, replica, None, cuda)


def values(model: nn.Module) -> list[float]:
    return [value for parameter in model.parameters() for value in parameter.tolist()]


def train(bound: Bound, model: nn.Module, seed: int, steps: int) -> np.ndarray:
    """Make steps of 1 amid deltas that differ for each element, all whole numbers; return the model to expect."""
    assert bound.cuda is not None
    draw, model_buffer = np.random.default_rng(seed), bound.model_buffer
    expected = np.full(model_buffer.layout.elements, steps, np.float32)
    for step in range(1, steps + 1):
        for chunk, (start, stop) in enumerate(model_buffer.layout.chunks):
            if draw.random() < 0.5:
                delta = draw.integers(-4, 5, stop - start).astype(np.float32)
                model_buffer.add_delta(chunk, delta)
                expected[start:stop] += delta
            elif draw.random() < 0.5:
                model_buffer.request_publication([chunk])
        bound.replica.before_step()
        for parameter in model.parameters():
            parameter.data.add_(1)
        bound.replica.set_progress(step, step)
        bound.replica.after_step()
        model_buffer.header.step = step
        model_buffer.process_slots()
        bound.cuda.advance(400)
    return expected


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize(("seed", "rows"), [(0, 1), (1, 3), (2, 3), (3, 100)])
def test_each_element_gets_its_deltas_once_and_is_published(dtype: torch.dtype, seed: int, rows: int) -> None:
    model = zeros(dtype)
    bound = bind(model, seed, rows)
    assert bound.cuda is not None
    expected = train(bound, model, seed, steps=25)
    assert (bound.cuda.waited, bool(bound.cuda.registered)) == (0, True)
    bound.replica.flush()
    assert exact_view(bound.model_buffer).tolist() == expected.tolist()
    bound.replica.load_final_values()
    assert values(model) == expected.tolist()
    bound.replica.release()
    assert not bound.cuda.registered


@pytest.mark.filterwarnings("ignore:GPU memory is full")
def test_a_device_that_is_full_at_any_call_costs_no_delta() -> None:
    for call in range(1, 120, 2):
        model = zeros(torch.bfloat16)
        bound = bind(model, call)
        assert bound.cuda is not None
        bound.cuda.fail_at = call
        expected = train(bound, model, call, steps=4)
        bound.cuda.fail_at = 0
        bound.replica.flush()
        assert exact_view(bound.model_buffer).tolist() == expected.tolist(), call


def test_no_copy_of_a_batch_that_failed_on_one_device_goes_on_on_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its slots may be used for other chunks at once."""
    cuda, memory = FakeCuda(), np.zeros(8, np.uint8)
    engine, host = TwoGpus(cuda, memory), torch.from_numpy(memory)
    first, second = torch.ones(4, dtype=torch.uint8), torch.ones(4, dtype=torch.uint8)
    engine.on_second = [second]

    def full(_: object) -> None:
        raise torch.cuda.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(engine._engines[SECOND], "to_host", full)
    with pytest.raises(RuntimeError, match="out of memory"):
        engine.to_host([(host[:4], first), (host[4:], second)])
    assert cuda.launched == 1
    assert not any(stream.tasks for stream in cuda.streams)


def test_the_schema_and_the_chunks_do_not_depend_on_the_devices() -> None:
    split, whole = take_inventory(zeros()), take_inventory(zeros(split=False))
    assert (split.devices, whole.devices) == ((CPU, SECOND), (CPU,))
    assert Layout.build(split.specs, 128) == Layout.build(whole.specs, 128)


def test_a_device_has_staging_memory_only_for_its_own_chunks() -> None:
    model = nn.ParameterList([nn.Parameter(torch.zeros(320)), OnSecond(torch.zeros(32))])
    replica = bind(model, rows=5).replica
    assert isinstance(replica, StagedReplica)
    assert [staging.memory.numel() for staging in replica._stagings] == [5 * 32, 32]


def test_a_device_with_only_frozen_layers_belongs_to_the_model() -> None:
    inventory = take_inventory(nn.ParameterList([nn.Parameter(torch.zeros(2)), OnSecond(torch.zeros(2), False)]))
    assert (inventory.devices, inventory.all_devices, inventory.device_name) == ((CPU,), (CPU, SECOND), "2 x CPU")


def test_if_one_device_gets_no_engine_the_memory_is_unlocked_again() -> None:
    cuda = FakeCuda()

    def make_engine(memory: np.ndarray, device: torch.device) -> CopyEngine:
        if device == SECOND:
            raise RuntimeError("CUDA out of memory")
        return cuda.engine(memory)

    with pytest.raises(RuntimeError, match="out of memory"):
        engine_for(np.zeros(8, np.uint8), [CPU, SECOND], make_engine)
    assert not cuda.registered


def test_one_device_needs_no_group() -> None:
    assert isinstance(engine_for(np.zeros(8, np.uint8), [CPU], lambda *_: BlockingCopyEngine()), BlockingCopyEngine)
