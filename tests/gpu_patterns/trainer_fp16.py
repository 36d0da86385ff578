"""Trains with the Trainer of Transformers and `fp16=True`, whose scaler exists only on a GPU, and overflows often.

`OPTIM=adamw_torch` tries an optimizer that is not fused.
"""

import os
import tempfile
import time

import torch
from torch import nn
from transformers import Trainer, TrainingArguments

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
rows = [{"points": point, "labels": point[:4].sum()} for point in torch.randn(3200, 16)]
computed = [0]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 1))

    def forward(self, points, labels):
        time.sleep(0.006)
        computed[0] += 1
        return {"loss": nn.functional.mse_loss(self.body(points)[:, 0].float(), labels)}


options = TrainingArguments(
    tempfile.mkdtemp(),
    fp16=device == "cuda",
    optim=os.environ.get("OPTIM", "adamw_torch_fused"),
    learning_rate=0.01,
    per_device_train_batch_size=32,
    gradient_accumulation_steps=2,
    num_train_epochs=6,
    logging_steps=100,
    save_strategy="no",
    report_to=[],
    disable_tqdm=True,
)
model = Net()
trainer = Trainer(model, options, train_dataset=rows)
if trainer.accelerator.scaler is not None:
    trainer.accelerator.scaler._init_scale = 2.0**20
    trainer.accelerator.scaler.set_growth_interval(8)
trainer.train()
test = torch.randn(500, 16, generator=torch.Generator().manual_seed(1)).to(device)
with torch.no_grad():
    loss = nn.functional.mse_loss(model.body(test)[:, 0], test[:, :4].sum(1)).item()
step = trainer.state.global_step
print(
    "RESULT",
    "OK" if loss < 0.1 and step == 300 else "WRONG",
    f"held_out={loss:.4f} global_step={step} computed={computed[0]}",
)
