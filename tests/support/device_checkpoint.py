"""Save and restore AdamW's state on a device, and print by how many bytes each makes the host's memory grow.

python device_checkpoint.py DEVICE FOLDER PIECE_BYTES LAYERS
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import numpy as np
import sim_device
import torch
from torch import nn

from adpsgd_node.checkpoint.extra_files import STATE_FILE
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header, TrainerState
from adpsgd_node.trainer.checkpoint import state_file
from adpsgd_node.trainer.checkpoint.state import restore
from adpsgd_node.trainer.checkpoint.state_saver import StateSaver
from adpsgd_node.trainer.device.copy_engine import StreamCopyEngine
from adpsgd_node.trainer.device.reader import reader_for


def host_bytes() -> int:
    """Return the memory of this process, without the pages of files."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("RssAnon:"))


def moments(optimizer: torch.optim.Optimizer) -> list[list[float]]:
    return [one.flatten()[::9973].tolist() for state in optimizer.state.values() for one in state.values()]


def main(device: str, folder: str, piece_bytes: str, layers: str) -> None:
    if device == "sim":
        sim_device.register()
    parameters = [nn.Parameter(torch.zeros(1 << 21).to(device)) for _ in range(int(layers))]
    optimizer = torch.optim.AdamW(parameters)
    for parameter in parameters:
        parameter.grad = torch.randn(parameter.shape).to(device)
    optimizer.step()
    expected, samples, grown = moments(optimizer), [host_bytes()], {}
    write = state_file._Output.write
    state_file._Output.write = lambda *given: (samples.append(host_bytes()), write(*given))[1]

    header = Header(np.zeros(HEADER_BYTES, np.uint8))
    header.trainer_state = TrainerState.STEPPING
    reader = reader_for(parameters, StreamCopyEngine, int(piece_bytes))
    saver = StateSaver(folder, header, [optimizer], -1, reader=reader)
    header.save_state = 1
    while not header.state_saved:
        saver.before_step()
        saver.after_step()
    grown["while training"] = max(samples) - samples[0]
    saver.close(unasked=True)
    reader.close()
    grown["last"] = max(samples) - samples[0]

    optimizer.register_load_state_dict_post_hook(lambda _: samples.append(host_bytes()))
    for number in (1, 2):
        optimizer.state.clear()  # the simulated device, which is host memory, uses these addresses again
        assert restore(f"{folder}/{STATE_FILE.format(number)}", [optimizer])
        assert moments(optimizer) == expected
    grown["restored"] = max(*samples, host_bytes()) - samples[0]
    assert folder not in Path("/proc/self/maps").read_text(), "a deleted checkpoint would keep its space on the disk"
    print(json.dumps(grown))


if __name__ == "__main__":
    main(*sys.argv[1:])
