"""Train with torchft's Streaming DiLoCo, set up as in its example train_diloco.py.

Each host is a replica group of one rank. The model has two fragments, which take turns: while one is averaged, the
hosts may go on with their steps (Douillard et al. 2025, arXiv 2501.18512). torchft quantizes only on a GPU, so the
fragments are sent in fp32.
"""

import socket
from datetime import timedelta
from typing import Any

import torch
from torch import nn
from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo
from torchft.local_sgd import DiLoCo

from time_to_loss.plan import HOSTS, SCENARIOS
from time_to_loss.task import Task

LOCAL_PART = 0.5
"""Part of a host's own fragment that it keeps after steps during an all-reduce; the paper's alpha."""


def main() -> None:
    task = Task()
    model, inner, tuning = task.model, task.optimizer, task.job.tuning
    first_block, second_block = model.blocks
    fragments = [nn.ModuleList([nn.ParameterList([model.tokens, model.places]), first_block]), second_block]
    outer = [torch.optim.SGD(each.parameters(), tuning.outer_rate, momentum=0.9, nesterov=True) for each in fragments]
    period = tuning.interval // len(fragments)
    delay = min(period - 1, round(tuning.overlap * period))
    manager, _store = connect(task)
    task.wait_for_start()
    with DiLoCo(
        manager,
        fragments,
        inner,
        outer,
        sync_every=tuning.interval,
        use_bucketization=True,  # an all-reduce for each tensor would cost many round trips
        fragment_sync_delay=delay,
        fragment_update_alpha=LOCAL_PART if delay else 0.0,
    ):
        # Steps count if their outer step was committed, and by the hosts that took part in it.
        while (done := manager.batches_committed() * period / HOSTS) < task.job.steps:
            first = manager.current_step() * period
            for step in range(period):
                task.set_rate((done + step) / task.job.steps)
                task.step(model, task.batch(first + step))
    task.finish()


def connect(task: Task) -> tuple[Manager, TCPStore]:
    """Return the host's manager, and the store that must live as long as the manager."""
    model, inner = task.model, task.optimizer

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["inner"])

    # torchft's default of 60 s is too short for an all-reduce over the slowest link.
    limit = timedelta(seconds=600 if SCENARIOS[task.job.scenario].slow_network else 60)
    store = TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=limit),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "inner": inner.state_dict()},  # DiLoCo adds the outer state
        min_replica_size=1,
        use_async_quorum=False,
        timeout=limit,
        quorum_timeout=limit,
        rank=0,
        world_size=1,
        store_addr=socket.gethostname(),
        store_port=store.port,
        replica_id=f"host{task.host}",
        init_sync=False,  # all hosts begin with the same parameters
    )
    return manager, store


if __name__ == "__main__":
    main()
