"""A script of version 0.8.0's manual whose steps have eight micro-batches, in a plain loop or in a Trainer.

    adpsgd-node up --auto tests/released/accumulating.py loop|trainer RESULTS

It notes each step in `steps.jsonl`, and its result in `end.json`.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import nn

EPOCHS, ROWS, BATCH, WHOLE, RATE = 6, 2560, 8, 8, 0.01
STEPS = EPOCHS * ROWS // (BATCH * WHOLE)
PAUSE_S = float(os.environ.get("PAUSE_S", "0.01"))


class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, inputs, labels):
        loss = nn.functional.mse_loss(self.net(inputs), labels)
        if loss.requires_grad:
            loss.register_hook(lambda _: time.sleep(PAUSE_S))  # simulated compute
        return {"loss": loss}


def examples(count, seed):
    numbers = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 16, generator=numbers)
    return inputs, inputs[:, :1] * inputs[:, 1:2] + torch.randn(count, 1, generator=numbers)


def note(optimizer):
    updates = max((int(state["step"]) for state in optimizer.state.values()), default=0)
    file = os.open("steps.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(file, json.dumps({"updates": updates, "rate": optimizer.param_groups[0]["lr"]}).encode() + b"\n")
    os.close(file)


def train_in_loop(model, rows):
    loader = torch.utils.data.DataLoader(rows, BATCH, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0.0, 1 - step / STEPS))
    for _ in range(EPOCHS):
        for index, batch in enumerate(loader):
            (model(**batch)["loss"] / WHOLE).backward()
            if (index + 1) % WHOLE == 0:
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                note(optimizer)


def train_in_trainer(model, rows):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Notes(TrainerCallback):
        def on_step_end(self, args, state, control, optimizer=None, **_):
            note(optimizer)

    arguments = TrainingArguments(
        sys.argv[2],
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=WHOLE,
        num_train_epochs=EPOCHS,
        learning_rate=RATE,
        save_steps=40,
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=rows, callbacks=[Notes()]).train()


if __name__ == "__main__":
    torch.manual_seed(0)
    model = Regressor()
    rows = [{"inputs": one, "labels": label} for one, label in zip(*examples(ROWS, 1), strict=True)]
    {"loop": train_in_loop, "trainer": train_in_trainer}[sys.argv[1]](model, rows)
    with torch.no_grad():
        Path("end.json").write_text(json.dumps({"loss": model(*examples(4000, 2))["loss"].item()}))
