"""Fine-tune a pretrained model with LoRA on Python's manual: micro-batches of 2, eight to a step, as in TRL's example.

`lora` is distilgpt2 with the Trainer of Transformers, and `sft` is pythia-14m with TRL's SFTTrainer. The script is
written for one machine. Under DDP, the ranks divide the micro-batches.
"""

import argparse
import json
import os
import time
from pathlib import Path
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

MODELS = {"lora": "distilbert/distilgpt2", "sft": "EleutherAI/pythia-14m"}
SHARED = {"num_train_epochs": 1, "per_device_train_batch_size": 2, "save_strategy": "no", "use_cpu": True}

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("recipe", choices=MODELS)
parser.add_argument("--steps", type=int, default=80)
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()
text = " ".join(" ".join(dict.fromkeys(topics.values())).split())
tokens = torch.tensor(AutoTokenizer.from_pretrained(MODELS[args.recipe])(text)["input_ids"])
rows = tokens[: len(tokens) // 16 * 16].view(-1, 16)
rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
train_rows, held_out = rows[: 16 * args.steps], rows[-320:]
accumulation = 8 // int(os.environ.get("WORLD_SIZE", "1"))
settings = dict(SHARED, gradient_accumulation_steps=accumulation, seed=args.seed, report_to=[], disable_tqdm=True)

set_seed(args.seed)
model = AutoModelForCausalLM.from_pretrained(MODELS[args.recipe], dtype=torch.float32)
if args.recipe == "lora":
    lora = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=True, task_type="CAUSAL_LM")
    model = get_peft_model(model, lora)
    data = [{"input_ids": row, "labels": row} for row in train_rows]
    trainer = Trainer(model, TrainingArguments("out", learning_rate=3e-4, **settings), train_dataset=data)
else:
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    model = get_peft_model(model, LoraConfig(r=32, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"))
    config = SFTConfig("out", learning_rate=2e-4, bf16=False, gradient_checkpointing=False, **settings)
    trainer = SFTTrainer(model, config, train_dataset=Dataset.from_dict({"input_ids": train_rows.tolist()}))

times: list[float] = []
model.get_input_embeddings().register_forward_hook(lambda *_: times.append(time.time()))
trainer.train()
result = {"samples": 2 * len(times), "began": times[0], "ended": time.time()}
with torch.no_grad():
    losses = [model.eval()(input_ids=part, labels=part).loss for part in held_out.split(32)]
Path("result.json").write_text(json.dumps(result | {"loss": torch.stack(losses).mean().item()}))
