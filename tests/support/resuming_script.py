"""Train in one of several kinds of loop, save after each epoch, and go on from that file with `--resume`.

All samples are equal, so the final weights depend only on the number of steps, their learning rates and the optimizer's
state. The script waits after each epoch N for which a file `wait-N` exists in its folder.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader

EPOCHS, STEPS, BATCH = 8, 10, 4


class Model(torch.nn.Linear):
    def forward(self, rows: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (super().forward(rows) - 20).square().mean()}


class Script:
    """Each public method is one kind of loop."""

    def __init__(self, folder: Path, *, resumes: bool) -> None:
        self.folder, self.resumes, self.model = folder, resumes, Model(4, 2)
        self.loader = DataLoader([{"rows": torch.ones(4)}] * (STEPS * BATCH), BATCH)
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.01)
        self.schedule = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, EPOCHS * STEPS)

    def epochs(self) -> None:
        first = self._load() + 1
        for lap in range(first, 9):
            for batch in self.loader:
                self._step(batch)
            self._save(lap)

    def remaining(self) -> None:
        done = self._load()
        for lap in range(EPOCHS - done):
            for batch in self.loader:
                self._step(batch)
            self._save(done + lap + 1)

    def counter(self) -> None:
        step = self._load() * STEPS
        while step < EPOCHS * STEPS:
            for batch in self.loader:
                self._step(batch)
                step += 1
                if step % STEPS == 0:
                    self._save(step // STEPS)
                if step >= EPOCHS * STEPS:
                    break

    def bare(self) -> None:
        first = self._load() * STEPS
        for step in range(first, EPOCHS * STEPS):
            self._step({"rows": torch.ones(BATCH, 4) + 0 * torch.rand(1)})
            if (step + 1) % STEPS == 0:
                self._save((step + 1) // STEPS)

    def steps_left(self) -> None:
        done = self._load()
        for step in range((EPOCHS - done) * STEPS):
            self._step({"rows": torch.ones(BATCH, 4) + 0 * torch.rand(1)})
            if (step + 1) % STEPS == 0:
                self._save(done + (step + 1) // STEPS)

    def joined(self, join: Callable[..., Any]) -> None:
        first = self._load()
        with join(self.model, self.optimizer) as node:
            loader = node.loader(self.loader)
            for lap in range(first, EPOCHS):
                for batch in loader:
                    self._step(batch)
                self._save(lap + 1)

    def accelerate(self) -> None:
        import accelerate

        accelerator, first = accelerate.Accelerator(cpu=True), 0
        prepared = accelerator.prepare(self.model, self.optimizer, self.loader, self.schedule)
        self.model, self.optimizer, self.loader, self.schedule = prepared
        if self.resumes:
            accelerator.load_state(str(newest := max(self.folder.glob("state-*"))))
            first = int(newest.name[-1])
        for lap in range(first, EPOCHS):
            for batch in self.loader:
                self._step(batch)
            accelerator.save_state(str(self.folder / f"state-{lap + 1}"))
            self._wait(lap + 1)

    def transformers(self) -> None:
        import transformers

        waiting = transformers.TrainerCallback()
        waiting.on_save = lambda _, state, *__, **___: self._wait(round(state.epoch))
        arguments = transformers.TrainingArguments(
            str(self.folder / "trainer"),
            per_device_train_batch_size=BATCH,
            num_train_epochs=EPOCHS,
            save_strategy="epoch",
            max_grad_norm=0,
            report_to=[],
            disable_tqdm=True,
        )
        optimizers = self.optimizer, self.schedule
        trainer = transformers.Trainer(
            self.model, arguments, train_dataset=self.loader.dataset, optimizers=optimizers, callbacks=[waiting]
        )
        trainer.train(resume_from_checkpoint=self.resumes)

    def lightning(self) -> None:
        import lightning

        script = self

        class Module(lightning.LightningModule):
            def training_step(self, batch: Any, _: int) -> Any:
                return self.model(**batch)

            def on_train_epoch_start(self) -> None:
                script._wait(self.current_epoch)

            def configure_optimizers(self) -> Any:
                optimizer = torch.optim.Adam(self.parameters(), lr=0.01)
                schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * STEPS)
                return [optimizer], [{"scheduler": schedule, "interval": "step"}]

        module = Module()
        module.model = self.model
        trainer = lightning.Trainer(
            max_epochs=EPOCHS, default_root_dir=self.folder, logger=False, enable_progress_bar=False
        )
        trainer.fit(module, self.loader, ckpt_path=max(self.folder.rglob("*.ckpt")) if self.resumes else None)

    def _step(self, batch: Any) -> None:
        self.optimizer.zero_grad()
        self.model(**batch)["loss"].backward()
        self.optimizer.step()
        self.schedule.step()

    def _load(self) -> int:
        if not self.resumes:
            return 0
        done, *states = torch.load(self.folder / "last.pt")
        for part, state in zip((self.model, self.optimizer, self.schedule), states, strict=True):
            part.load_state_dict(state)
        return int(done)

    def _save(self, done: int) -> None:
        states = [part.state_dict() for part in (self.model, self.optimizer, self.schedule)]
        torch.save([done, *states], self.folder / "last.tmp")
        (self.folder / "last.tmp").replace(self.folder / "last.pt")
        self._wait(done)

    def _wait(self, done: int) -> None:
        print(f"saved epoch {done}", flush=True)
        while (self.folder / f"wait-{done}").exists():
            time.sleep(0.02)


def _print_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    """Print the optimizer's count of updates, and the position in the schedule that its learning rate stands for."""
    updates = max((int(state["step"]) for state in optimizer.state.values()), default=0)
    angle = math.acos(max(-1.0, min(1.0, 200 * optimizer.param_groups[0]["lr"] - 1)))
    print(f"update {updates} at {round(angle / math.pi * EPOCHS * STEPS) + 1}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("kind")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--resume", action="store_true")
    options = parser.parse_args()
    torch.manual_seed(0)
    register_optimizer_step_post_hook(_print_step)
    script = Script(options.folder, resumes=options.resume)
    if options.kind == "joined":
        script.joined(__import__("adpsgd_node").join)  # --auto leaves a script alone that plainly calls `join`
    else:
        getattr(script, options.kind)()
    (options.folder / "weights.json").write_text(json.dumps(script.model.weight.flatten().tolist()))


if __name__ == "__main__":
    main()
