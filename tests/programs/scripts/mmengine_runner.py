"""Train a small classifier with mmengine's `Runner`, by `epochs` or by `iterations`, as for one machine."""

import sys

import torch
from mmengine.evaluator import BaseMetric
from mmengine.model import BaseModel
from mmengine.runner import Runner
from torch import nn

EPOCHS, STEPS, WARM_UP, BATCH = 4, 480, 40, 8


class Classifier(BaseModel):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4))

    def forward(self, points, labels, mode):
        loss = nn.functional.cross_entropy(self.layers(points), labels)
        return {"loss": loss} if mode == "loss" else [{"loss": loss.item()}]


class HeldOutLoss(BaseMetric):
    default_prefix = "held-out"

    def process(self, data_batch, data_samples):
        self.results += [sample["loss"] for sample in data_samples]

    def compute_metrics(self, results):
        return {"loss": sum(results) / len(results)}


def loader(samples, batch, **sampler):
    points = torch.randn(samples, 16)
    labels = (points[:, :4] + 0.7 * torch.randn(samples, 4)).argmax(1)
    dataset = torch.utils.data.TensorDataset(points, labels)
    return {"dataset": dataset, "batch_size": batch, "sampler": sampler, "collate_fn": {"type": "default_collate"}}


def main(by_epoch):
    torch.manual_seed(0)
    length = {"max_epochs": EPOCHS} if by_epoch else {"max_iters": STEPS, "val_interval": STEPS // EPOCHS}
    schedulers = [
        {"type": "LinearLR", "start_factor": 0.01, "by_epoch": False, "end": WARM_UP},
        {"type": "CosineAnnealingLR", "by_epoch": False, "begin": WARM_UP, "end": STEPS},
    ]
    if by_epoch:
        schedulers.append({"type": "MultiStepLR", "by_epoch": True, "milestones": [2], "gamma": 0.5})
    checkpoints = {"type": "CheckpointHook", "by_epoch": by_epoch, "interval": 1 if by_epoch else STEPS // EPOCHS}
    sampler = "DefaultSampler" if by_epoch else "InfiniteSampler"
    Runner(
        model=Classifier(),
        work_dir="out",
        train_dataloader=loader(STEPS * BATCH // EPOCHS, BATCH, type=sampler, shuffle=True),
        train_cfg={"by_epoch": by_epoch, **length},
        optim_wrapper={"optimizer": {"type": "AdamW", "lr": 0.005}},
        param_scheduler=schedulers,
        val_dataloader=loader(1024, 512, type="DefaultSampler", shuffle=False),
        val_cfg={},
        val_evaluator=[HeldOutLoss()],
        default_hooks={"checkpoint": checkpoints},
        log_processor={"by_epoch": by_epoch},
        randomness={"seed": 0},
    ).train()


if __name__ == "__main__":
    main(by_epoch=sys.argv[1] == "epochs")
