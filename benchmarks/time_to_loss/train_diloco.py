"""Train with torchft's DiLoCo, set up as in its example train_diloco.py; each host is a replica group of one rank."""

import socket
from typing import Any

import torch
from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo
from torchft.local_sgd import DiLoCo

from time_to_loss.plan import HOSTS
from time_to_loss.task import Task


def main() -> None:
    task = Task()
    model, inner, tuning = task.model, task.optimizer, task.job.tuning
    outer = torch.optim.SGD(model.parameters(), lr=tuning.outer_rate, momentum=0.9, nesterov=True)

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["inner"])

    store = TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "inner": inner.state_dict()},  # DiLoCo adds the outer state
        min_replica_size=1,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=socket.gethostname(),
        store_port=store.port,
        replica_id=f"host{task.host}",
        init_sync=False,  # all hosts begin with the same parameters
    )
    task.wait_for_start()
    # One bucket, as an all-reduce for each tensor would cost many round trips.
    with DiLoCo(manager, [model], inner, outer, sync_every=tuning.interval, use_bucketization=True):
        # Steps count if their outer step was committed, and by the hosts that took part in it.
        while (done := manager.batches_committed() * tuning.interval / HOSTS) < task.job.steps:
            first = manager.current_step() * tuning.interval
            for step in range(tuning.interval):
                task.set_rate((done + step) / task.job.steps)
                task.step(model, task.windows.batch(first + step, task.host))
    task.finish()


if __name__ == "__main__":
    main()
