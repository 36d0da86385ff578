"""A script may capture a CUDA graph at any time after `join`: whatever is read of the model meanwhile, it succeeds."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from adpsgd_node.checkpoint.extra_files import STATE_FILE
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header, TrainerState
from adpsgd_node.trainer.checkpoint.state_saver import StateSaver
from adpsgd_node.trainer.device import reader
from adpsgd_node.trainer.device.reader import SteppedReader
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.fake_cuda import CPU, FakeCuda


class Adapted(nn.Module):
    """Two large frozen layers and a small one that is trained."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.ModuleList([nn.Linear(200, 200).requires_grad_(False) for _ in range(2)])
        self.head = nn.Linear(200, 3)


@pytest.fixture
def read_by(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Names of the threads that read tensors by themselves, as no thread but the script's may do on a device."""
    names: set[str] = set()
    read = reader.host_parts

    def noted(tensor: torch.Tensor) -> Iterator[memoryview]:
        names.add(threading.current_thread().name)
        return read(tensor)

    for module in [module for name, module in sys.modules.items() if name.startswith("adpsgd_node.")]:
        if getattr(module, "host_parts", None) is read:
            monkeypatch.setattr(module, "host_parts", noted)
    return names


def test_a_graph_can_be_captured_while_frozen_layers_and_a_checkpoint_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read_by: set[str]
) -> None:
    monkeypatch.setattr("adpsgd_node.trainer.checkpoint.state._is_far", lambda _: True)
    cuda, model = FakeCuda(), Adapted()
    optimizer = torch.optim.Adam(model.head.parameters())
    model.head(torch.ones(1, 200)).sum().backward()
    optimizer.step()
    by_steps = SteppedReader(CPU, cuda.engine, 20_000)
    frozen = FrozenSaver(take_inventory(model), str(tmp_path), by_steps)
    header = Header(np.zeros(HEADER_BYTES, np.uint8))
    saver = StateSaver(str(tmp_path), header, [optimizer], os.eventfd(0, os.EFD_NONBLOCK), frozen, reader=by_steps)
    frozen.start()
    header.save_state = 1
    frozen_file = tmp_path / frozen.capture().files[0]
    until = time.monotonic() + 60
    while not (header.state_saved and frozen_file.exists()):
        if time.monotonic() > until:
            raise TimeoutError("the capture has not ended")
        saver.before_step()
        cuda.advance(30_000)
        saver.after_step()
        cuda.recording = True
        saver.save_interrupted_step()  # a signal, of a node that is to leave, comes amid the capture
        time.sleep(0.002)  # the capture, in which threads go on
        cuda.recording = False
    assert cuda.spoilt == ""
    assert read_by == {threading.current_thread().name}
    assert (tmp_path / STATE_FILE.format(1)).exists()
    assert len(frozen.comparison.at_end()) == 4
    header.trainer_state = TrainerState.NONE
    saver.close()
    by_steps.close()
    assert not cuda.registered
