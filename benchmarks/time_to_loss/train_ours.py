"""Train as a script for one machine does, with the two lines of docs/howto/your-own-training-job.md."""

from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

import adpsgd_node
from adpsgd_node.tasks.char_lm import learning_rate
from time_to_loss.task import Task


def main() -> None:
    task = Task()
    loader = DataLoader(task.windows, batch_size=task.job.size.batch_size)
    steps = len(loader)
    scheduler = LambdaLR(task.optimizer, lambda step: learning_rate(1.0, step / steps))
    with adpsgd_node.join(task.model, task.optimizer) as node:
        loader = node.loader(loader)
        task.wait_for_start()
        while not node.should_stop:
            for windows in loader:
                task.step(task.model, windows)
                scheduler.step()
    task.finish()


if __name__ == "__main__":
    main()
