"""What differs between the modules that torch has for its devices."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from adpsgd_node.trainer.device.copy_engine import StreamCopyEngine, has_streams, memory_advice
from adpsgd_node.trainer.random_numbers.randomness import random_states, set_random_states
from support.fake_cuda import CPU, FakeCuda


@pytest.mark.parametrize(("kind", "streams"), [("cuda", True), ("xpu", True), ("mps", False), ("cpu", False)])
def test_streams_are_used_where_torch_has_them(kind: str, streams: bool) -> None:
    assert has_streams(torch.device(kind)) == streams


@pytest.mark.filterwarnings("error")
def test_a_device_without_page_locking_and_capture_status_copies_without_a_warning() -> None:
    cuda, memory = FakeCuda(), np.zeros(4, np.uint8)
    module = cuda.runtime()
    del module.cudart, module.is_current_stream_capturing
    engine = StreamCopyEngine(memory, CPU, module)
    engine.to_host([(torch.from_numpy(memory), torch.arange(4, dtype=torch.uint8))]).wait()
    assert memory.tolist() == [0, 1, 2, 3]
    assert not engine.capturing()
    engine.close()


@pytest.mark.parametrize(
    ("kind", "hip", "end"),
    [
        ("cuda", None, "this GPU. `nvidia-smi` lists them"),
        ("cuda", "6.4", "this GPU. `amd-smi process` lists them"),
        ("xpu", None, "this GPU. `xpu-smi ps` lists them"),
        ("mtia", None, "this device"),
    ],
)
def test_the_advice_for_a_full_device_names_its_makers_program(
    monkeypatch: pytest.MonkeyPatch, kind: str, hip: str | None, end: str
) -> None:
    monkeypatch.setattr(torch.version, "hip", hip)
    assert memory_advice(torch.device(kind)) == f"end other programs that use {end}"


@pytest.mark.parametrize("kind", ["cuda", "xpu"])
def test_random_states_return_to_the_devices_that_the_machine_has(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    module, restored = getattr(torch, kind), []
    with monkeypatch.context() as machine:
        machine.setattr(module, "is_initialized", lambda: True)
        machine.setattr(module, "get_rng_state_all", lambda: ["first", "second"])
        machine.setattr(module, "set_rng_state", lambda state, number: restored.append((number, state)))
        machine.setattr(module, "device_count", lambda: 1)
        assert kind not in random_states(gpus=False)
        states = random_states()
        assert states[kind] == ["first", "second"]
        set_random_states(states)
        assert restored == [(0, "first")]
        machine.setattr(module, "is_initialized", lambda: False)
        machine.setattr(module, "is_available", lambda: False)
        set_random_states(states)
        assert restored == [(0, "first")]
