"""Quiet Trainers of Lightning and Transformers, whose own limit is far beyond the target of a test's run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import transformers
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn


def lightning_trainer(folder: Path, *callbacks: Any, **options: Any) -> Trainer:
    """Return a Trainer that writes checkpoints only if one of the callbacks does."""
    saves = any(isinstance(callback, ModelCheckpoint) for callback in callbacks)
    quiet = dict.fromkeys(("enable_progress_bar", "enable_model_summary", "logger"), False)
    given = {"max_epochs": 1000, "num_sanity_val_steps": 0, "enable_checkpointing": saves, **quiet, **options}
    return Trainer(default_root_dir=folder, accelerator="cpu", callbacks=list(callbacks), **given)


def transformers_trainer(
    folder: Path, model: nn.Module, data: Any, *callbacks: Any, eval_dataset: Any = None, **arguments: Any
) -> transformers.Trainer:
    """Return a Trainer with batches of 10 samples; `arguments` are those of `TrainingArguments`."""
    given = {"per_device_train_batch_size": 10, "num_train_epochs": 1000, "learning_rate": 0.1, "save_strategy": "no"}
    quiet = {"use_cpu": True, "disable_tqdm": True, "report_to": "none"}
    training = transformers.TrainingArguments(str(folder), **given | quiet | arguments)
    return transformers.Trainer(model, training, train_dataset=data, eval_dataset=eval_dataset, callbacks=[*callbacks])
