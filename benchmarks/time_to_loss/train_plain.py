"""Train as a script for one machine does. It runs alone, and unchanged under `adpsgd-node up --auto`."""

from speed_up.script import FIRST_STEPS, warm_cosine
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

from time_to_loss.task import Task


def main() -> None:
    task = Task()
    size, steps = task.job.size.batch_size, task.job.steps
    loader = DataLoader(TensorDataset(task.windows(0, steps * size)), batch_size=size)
    scheduler = LambdaLR(task.optimizer, lambda step: warm_cosine(step / steps))
    for step, (windows,) in enumerate(loader):
        # A node joins the run during its first steps, so only then is it as ready as DDP's ranks are before theirs.
        if step == FIRST_STEPS:
            task.wait_for_start()
        task.step(task.model, windows)
        scheduler.step()
    task.finish()


if __name__ == "__main__":
    main()
