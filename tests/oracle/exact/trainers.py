"""Write the training of an `ExactPlan` that a Trainer drives. That Trainer decides when it validates and saves."""

from __future__ import annotations

from oracle.exact.plan import ExactPlan

TRANSFORMERS = """
from transformers import Trainer, TrainerCallback, TrainingArguments

class Notes(TrainerCallback):
    def on_save(self, args, state, control, **_):
        save(f"step-{state.global_step}")

class OwnTrainer(Trainer):
    index = 0
    def get_train_dataloader(self):
        return self.accelerator.prepare(loader)
    def compute_loss(self, model, inputs, **_):
        step = self.state.global_step
        self.index, self.last_step = self.index + 1 if step == getattr(self, "last_step", None) else 0, step
        epoch, steps = divmod(step, math.ceil(len(loader) / ACCUMULATION))
        observer.iteration(epoch * len(loader) + steps * ACCUMULATION + self.index, inputs, optimizers, step=step)
        return forward_pass(inputs)[1]
    def floating_point_ops(self, inputs):
        return 0
    def evaluate(self, *_, **__):
        validate(f"step-{self.state.global_step}")
        self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, {})
        return {}

strategy = "steps" if EVERY else "epoch"
arguments = TrainingArguments(
    f"{desk}/checkpoints", num_train_epochs=EPOCHS, per_device_train_batch_size=BATCH, use_cpu=True, report_to=[],
    gradient_accumulation_steps=ACCUMULATION, max_grad_norm=LIMIT, disable_tqdm=True, save_only_model=True,
    eval_strategy=strategy, save_strategy=strategy, eval_steps=EVERY or None, save_steps=EVERY or 1,
)
given = {"train_dataset": data, "eval_dataset": held_out, "optimizers": (optimizers[0], schedulers[0])}
OwnTrainer(model, arguments, callbacks=[Notes()], **given).train()
"""
LIGHTNING = """
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

class Module(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = model
    def training_step(self, batch, index):
        observer.iteration(self.current_epoch * len(loader) + index, batch, optimizers, step=self.global_step)
        return forward_pass(batch)[1]
    def validation_step(self, batch):
        self.log("score", validate(f"step-{self.global_step}"), batch_size=1)
    def on_save_checkpoint(self, checkpoint):
        save(f"step-{self.global_step}")
    def configure_optimizers(self):
        return optimizers, [{"scheduler": schedulers[0], "interval": "step"}]

Trainer(
    max_epochs=EPOCHS, accumulate_grad_batches=ACCUMULATION, gradient_clip_val=LIMIT, accelerator="cpu", logger=False,
    val_check_interval=EVERY * ACCUMULATION or None, num_sanity_val_steps=0, enable_progress_bar=False,
    enable_model_summary=False, callbacks=[ModelCheckpoint(f"{desk}/checkpoints", "{step}", save_top_k=-1)],
).fit(Module(), loader, DataLoader(held_out, 16))
"""


def training(plan: ExactPlan) -> str:
    constants = f"EVERY, LIMIT = {plan.validates_every}, {1e6 * plan.clips}\n"
    return constants + (TRANSFORMERS if plan.loop == "transformers" else LIGHTNING)
