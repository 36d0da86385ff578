"""Train with DistributedDataParallel, on slow links with one of PyTorch's communication hooks.

Where hosts are killed, torchrun starts all ranks again, and host 0 writes checkpoints to a folder that all hosts read
at no cost.
"""

import math

import torch
from torch import distributed
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from time_to_loss.plan import SCENARIOS
from time_to_loss.task import Task

CHECKPOINT_STEPS = 5
"""Near the best interval, sqrt(2 * time of a checkpoint * time between faults) (Young 1974)."""
BUCKET_MB = 25
"""DDP's default. If it is not named, the first bucket has only 1 MiB, and a second one would cost more round trips."""


def main() -> None:
    task = Task()
    distributed.init_process_group("gloo")
    checkpoint, first = task.folder / "checkpoint.pt", 0
    if checkpoint.exists():
        first, parameters, moments = torch.load(checkpoint)
        task.model.load_state_dict(parameters)
        task.optimizer.load_state_dict(moments)
    model = wrap(task)
    # DDP takes the plain mean of the hosts' gradients, so a small batch must count less.
    sizes = task.job.batch_sizes
    weight = sizes[task.host] * len(sizes) / sum(sizes)
    task.wait_for_start()
    for step in range(first, task.job.steps):
        task.set_rate(step / task.job.steps)
        task.step(model, task.batch(step), weight)
        if SCENARIOS[task.job.scenario].kills and task.host == 0 and (step + 1) % CHECKPOINT_STEPS == 0:
            torch.save((step + 1, task.model.state_dict(), task.optimizer.state_dict()), task.folder / "draft.pt")
            (task.folder / "draft.pt").rename(checkpoint)
    task.finish()


def wrap(task: Task) -> DistributedDataParallel:
    """Return the model in DDP, with the job's hook. All hosts have the same parameters, so none are sent at first."""
    model, tuning = DistributedDataParallel(task.model, init_sync=False, bucket_cap_mb=BUCKET_MB), task.job.tuning
    if math.isinf(tuning.rank):
        model.register_comm_hook(None, fp16_compress_hook)
    elif tuning.rank:
        state = PowerSGDState(None, int(tuning.rank), tuning.first_compressed, orthogonalization_epsilon=1e-8)
        model.register_comm_hook(state, powerSGD_hook)
    return model


if __name__ == "__main__":
    main()
