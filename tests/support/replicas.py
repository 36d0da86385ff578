"""Create replicas of every kind for tests, each with its own model buffer."""

from __future__ import annotations

import weakref
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn

from adpsgd_node.model_buffer import Layout, ModelBuffer, SharedModelBuffer, StagedModelBuffer
from adpsgd_node.trainer.device.copy_engine import BlockingCopyEngine, StreamCopyEngine
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.device.shared import SharedReplica
from adpsgd_node.trainer.device.staged import StagedReplica
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.delayed_copy_engine import DelayedCopyEngine
from support.fake_cuda import FakeCuda

ON_DEVICE = torch.get_default_device().type != "cpu"
"""Whether the tests' models are on a device: see `on_device.py`."""
KINDS = (
    ["staged", "staged-streams"]
    if ON_DEVICE
    else ["shared", "staged", "staged-delayed", "staged-cuda", "staged-pageable"]
)
DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64]
CASES = [(kind, torch.float32) for kind in KINDS] + [
    (kind, dtype) for kind in KINDS if kind != "shared" for dtype in DTYPES[1:]
]


@dataclass
class Bound:
    """A model bound to a replica, as during training."""

    model_buffer: ModelBuffer
    replica: Replica
    engine: DelayedCopyEngine | None
    cuda: FakeCuda | None

    def advance(self, elements: int) -> None:
        """Copy `elements` more in the running copies."""
        if self.engine:
            self.engine.advance(elements)
        if self.cuda:
            self.cuda.advance(elements)

    def complete(self) -> None:
        """Complete the running copies."""
        if self.engine:
            self.engine.advance(1 << 30)
        if self.cuda:
            self.cuda.finish()
        _wait_for_device()

    def round(self, update: object = None) -> None:
        """Run one optimizer step and complete its copies; an exchange asks for all chunks at each step."""
        header = self.model_buffer.header
        self.replica.set_progress(header.step + 1, header.samples + 1)
        self.model_buffer.request_publication(range(len(self.model_buffer.layout.chunks)))
        self.replica.before_step()
        if callable(update):
            update()
        self.replica.after_step()
        header.step, header.samples = header.step + 1, header.samples + 1
        while self.model_buffer.process_slots():  # as the daemon does after each step
            pass
        self.complete()

    def view(self) -> np.ndarray:
        scratch = np.empty(self.model_buffer.layout.elements, np.float32)
        chunks = range(len(self.model_buffer.layout.chunks))
        return np.concatenate([self.model_buffer.read_view(chunk, scratch).copy() for chunk in chunks])

    def place(self, name: str) -> slice:
        placement = next(p for p in self.model_buffer.layout.placements if p.spec.name == name)
        return slice(placement.start, placement.stop)

    def add(self, name: str, value: float) -> None:
        """Add a constant delta for one tensor to the model buffer, as an exchange does."""
        delta = np.zeros(self.model_buffer.layout.elements, np.float32)
        delta[self.place(name)] = value
        for chunk, (start, stop) in enumerate(self.model_buffer.layout.chunks):
            if delta[start:stop].any():
                self.model_buffer.add_delta(chunk, delta[start:stop])


def bind(
    model: nn.Module,
    kind: str,
    *,
    chunk_bytes: int = 64,
    max_device_bytes: int = 1 << 20,
    model_buffer: ModelBuffer | None = None,
) -> Bound:
    """Bind a model to a new replica of the given kind; model buffer: one that an earlier trainer left."""
    if ON_DEVICE and kind not in KINDS:
        pytest.skip(f"a {kind} replica is for a model on the CPU")
    _wait_for_device()  # the copies of an earlier trainer have ended with it
    inventory = take_inventory(model)
    layout = Layout.build(inventory.specs, chunk_bytes)
    engine = DelayedCopyEngine() if kind == "staged-delayed" else None
    cuda = FakeCuda() if kind in ("staged-cuda", "staged-pageable") else None
    left = model_buffer
    replica: Replica
    if kind == "shared":
        model_buffer = shared = SharedModelBuffer.create(layout)
        replica = SharedReplica(inventory, shared)
    else:
        model_buffer = staged = StagedModelBuffer.create(layout) if left is None else left
        assert isinstance(staged, StagedModelBuffer)
        if cuda and kind == "staged-pageable":
            cuda.refuses = True
        copies = cuda.engine(staged.slot_memory) if cuda else engine or BlockingCopyEngine()
        if kind == "staged-streams":
            copies = StreamCopyEngine(staged.slot_memory, inventory.device)
        replica = StagedReplica(
            inventory, staged, copies, staged.process_slots, max_device_bytes=max_device_bytes, clock=lambda: 0.0
        )  # no chunk gets old
        if kind == "staged-streams":
            weakref.finalize(replica, copies.close)  # or a late copy would write to memory that is freed
    if left is None:
        replica.write_initial_values()
    replica.bind(from_live=left is not None)
    return Bound(model_buffer, replica, engine, cuda)


def _wait_for_device() -> None:
    if ON_DEVICE:
        torch.get_device_module(torch.get_default_device()).synchronize()


def vector(model: nn.Module) -> torch.Tensor:
    """Return all parameters and floating-point buffers as one fp64 vector, in the order of `state_dict`."""
    tensors = [value for value in model.state_dict().values() if value.is_floating_point()]
    return torch.cat([value.double().reshape(-1) for value in tensors])


def whole(model: nn.Module) -> nn.Module:
    """Set the parameters to small integers, so that every sum is exact in every dtype."""
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randint(-8, 8, parameter.shape))
    return model
