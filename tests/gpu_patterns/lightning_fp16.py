"""Trains with Lightning in mixed precision, with steps that overflow.

After `fit`, Lightning moves the model to the CPU, and back for `validate`.
"""

import time

import lightning
import torch
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
train, test = (
    TensorDataset(one, one[:, :4].sum(1, keepdim=True)) for one in (torch.randn(3200, 16), torch.randn(256, 16))
)
computed = [0]


class Net(nn.Sequential):
    def forward(self, inputs):
        time.sleep(0.008)
        computed[0] += self.training
        return super().forward(inputs)


class Task(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Net(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 1))

    def training_step(self, batch):
        return nn.functional.mse_loss(self.net(batch[0]).float(), batch[1])

    def validation_step(self, batch):
        self.log("loss", nn.functional.mse_loss(self.net(batch[0]).float(), batch[1]))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.005)


scaler = torch.amp.GradScaler(device, init_scale=2.0**20, growth_interval=8)
trainer = lightning.Trainer(
    accelerator=device,
    devices=1,
    max_epochs=4,
    plugins=MixedPrecision("16-mixed", device, scaler),
    gradient_clip_val=1.0,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
task = Task()
trainer.fit(task, DataLoader(train, 32, shuffle=True, pin_memory=device == "cuda"), DataLoader(test, 256))
loss = trainer.validate(task, DataLoader(test, 256), verbose=False)[0]["loss"]
step = trainer.global_step
print(
    "RESULT",
    "OK" if loss < 0.1 and step == 400 else "WRONG",
    f"held_out={loss:.4f} global_step={step} computed={computed[0]}",
)
