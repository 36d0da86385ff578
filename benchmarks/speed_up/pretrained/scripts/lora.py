"""Fine-tune distilgpt2 with LoRA for one epoch, with the Trainer of Transformers.

The text is the Free On-line Dictionary of Computing, edited by Denis Howe (GNU Free Documentation License), from
Debian's package dict-foldoc.
"""

from __future__ import annotations

import argparse
import gzip
import json
import random
import re
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

MODEL = "distilbert/distilgpt2"
TOKENS = 12


def examples(file: Path, count: int) -> list[dict[str, Any]]:
    """Return the first tokens of `count` different paragraphs, in an order that does not depend on the seed."""
    text = gzip.decompress(file.read_bytes()).decode()
    # A paragraph of so many words has at least so many tokens, and needs no padding.
    paragraphs = (words for paragraph in re.split(r"\n\s*\n", text) if len(words := paragraph.split()) >= TOKENS)
    beginnings = random.Random(0).sample(sorted({" ".join(words[:TOKENS]) for words in paragraphs}), count)
    rows = AutoTokenizer.from_pretrained(MODEL)(beginnings, truncation=True, max_length=TOKENS)["input_ids"]
    return [{"input_ids": row, "labels": row} for row in torch.tensor(rows)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="foldoc.dict.dz")
    parser.add_argument("--train", type=int, default=1280, help="examples to train on")
    parser.add_argument("--held-out", type=int, default=400, help="examples to evaluate on")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--validate", action="store_true", help="also evaluate before the epoch")
    options = parser.parse_args()

    set_seed(options.seed)
    data = examples(options.data, options.held_out + options.train)
    adapters = LoraConfig(
        r=8, lora_alpha=32, lora_dropout=0.05, target_modules=["c_attn"], fan_in_fan_out=True, task_type="CAUSAL_LM"
    )
    arguments = TrainingArguments(
        "trainer",
        num_train_epochs=1,
        per_device_train_batch_size=2,
        per_device_eval_batch_size=25,
        learning_rate=3e-4,
        lr_scheduler_type="linear",
        warmup_steps=options.train // 40,
        logging_steps=40,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
        seed=options.seed,
    )
    trainer = Trainer(
        get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), adapters),
        arguments,
        train_dataset=data[options.held_out :],
        eval_dataset=data[: options.held_out],
    )
    earlier = [trainer.evaluate()["eval_loss"]] if options.validate else []
    trainer.train()
    result = {"loss": trainer.evaluate()["eval_loss"], "earlier_losses": earlier, "steps": trainer.state.global_step}
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
