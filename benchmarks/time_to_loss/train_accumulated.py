"""Train as `train_plain.py` does, but with gradient accumulation. The job's steps count the micro-batches."""

from speed_up.script import FIRST_STEPS, warm_cosine
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

from time_to_loss.plan import MICRO_BATCHES
from time_to_loss.task import Task


def main() -> None:
    task = Task()
    size, steps = task.job.size.batch_size, task.job.steps // MICRO_BATCHES
    loader = DataLoader(TensorDataset(task.windows(0, task.job.steps * size)), batch_size=size)
    scheduler = LambdaLR(task.optimizer, lambda step: warm_cosine(step / steps))
    updates = 0
    for index, (windows,) in enumerate(loader):
        loss = task.loss(task.model, windows)
        (loss / MICRO_BATCHES).backward()
        task.log(loss, windows)
        if (index + 1) % MICRO_BATCHES == 0:
            nn.utils.clip_grad_norm_(task.model.parameters(), 1.0)
            task.optimizer.step()
            task.optimizer.zero_grad()
            scheduler.step()
            updates += 1
            if updates == FIRST_STEPS:
                task.wait_for_start()
    task.finish()


if __name__ == "__main__":
    main()
