"""Train with DistributedDataParallel under torchrun, which starts all ranks again if one fails.

Where hosts are killed, host 0 writes checkpoints to a folder that all hosts read at no cost.
"""

import torch
from torch import distributed
from torch.nn.parallel import DistributedDataParallel

from time_to_loss.plan import SCENARIOS
from time_to_loss.task import Task

CHECKPOINT_STEPS = 5
"""Near the best interval, sqrt(2 * time of a checkpoint * time between faults) (Young 1974)."""


def main() -> None:
    task = Task()
    distributed.init_process_group("gloo")
    checkpoint, first = task.folder / "checkpoint.pt", 0
    if checkpoint.exists():
        first, parameters, moments = torch.load(checkpoint)
        task.model.load_state_dict(parameters)
        task.optimizer.load_state_dict(moments)
    model = DistributedDataParallel(task.model)
    task.wait_for_start()
    for step in range(first, task.job.steps):
        task.set_rate(step / task.job.steps)
        task.step(model, task.windows.batch(step, task.host))
        if SCENARIOS[task.job.scenario].kills and task.host == 0 and (step + 1) % CHECKPOINT_STEPS == 0:
            torch.save((step + 1, task.model.state_dict(), task.optimizer.state_dict()), task.folder / "draft.pt")
            (task.folder / "draft.pt").rename(checkpoint)
    task.finish()


if __name__ == "__main__":
    main()
