"""Fine-tune a Llama as a script for one machine does, with a plain loop or the Trainer of Transformers.

It knows nothing of adpsgd-node. With `--create`, it writes the base model instead, and with `--evaluate`, it loads the
trained models in these folders. It prints each model's loss on held-out data, in a line that begins with "held-out".
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path

import torch
from accelerate import dispatch_model
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from torch.utils.data import DataLoader
from torchao.quantization import Int8WeightOnlyConfig
from transformers import (
    AutoModelForCausalLM,
    BitsAndBytesConfig,
    LlamaConfig,
    TorchAoConfig,
    Trainer,
    TrainingArguments,
    get_linear_schedule_with_warmup,
)

VOCABULARY, WIDTH, LENGTH, BATCH_SIZE = 64, 64, 6, 4
USED_TOKENS, EPOCHS = 8, 1


def create(folder: Path, layers: int) -> None:
    """Write a random model with the tensors of a Llama, whose logits are large enough for adapters to learn much."""
    shape = {"hidden_size": WIDTH, "intermediate_size": 2 * WIDTH, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=VOCABULARY, num_hidden_layers=layers, use_cache=False, **shape)
    model = AutoModelForCausalLM.from_config(config)
    for layer in (model.model.embed_tokens, model.lm_head):
        torch.nn.init.normal_(layer.weight, std=0.2)
    model.save_pretrained(folder)


def examples(count: int) -> list[dict[str, torch.Tensor]]:
    """Return sequences that count in a circle, each from a random token on."""
    rows = (torch.randint(USED_TOKENS, (count, 1)) + torch.arange(LENGTH)) % USED_TOKENS
    return [{"input_ids": row, "labels": row} for row in rows]


def device_map(devices: list[str], layers: int) -> dict[str, str]:
    """Give each device its part of the layers in a row, as `device_map="auto"` does."""
    if len(devices) == 1:
        return {"": devices[0]}
    middle = {f"model.layers.{layer}": devices[layer * len(devices) // layers] for layer in range(layers)}
    first, last = ("model.embed_tokens", "model.rotary_emb"), ("model.norm", "lm_head")
    return dict.fromkeys(first, devices[0]) | middle | dict.fromkeys(last, devices[-1])


def load(folder: Path, options: argparse.Namespace) -> torch.nn.Module:
    dtype, quantization = getattr(torch, options.dtype), None
    if options.quantize == "nf4":
        quantization = BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=dtype
        )
    elif options.quantize == "int8":
        quantization = TorchAoConfig(Int8WeightOnlyConfig())
    places, given = device_map(options.devices, options.layers), {"dtype": dtype, "quantization_config": quantization}
    if "cpu" in options.devices[1:]:  # `from_pretrained` would offload these layers, and not compute on the CPU
        return dispatch_model(AutoModelForCausalLM.from_pretrained(folder, **given), places, main_device="cpu")
    return AutoModelForCausalLM.from_pretrained(folder, device_map=places, **given)


def build(options: argparse.Namespace) -> torch.nn.Module:
    model = load(options.base, options)
    if options.lora:
        model = get_peft_model(
            model, LoraConfig(r=4, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
        )
    return model


def train(model: torch.nn.Module, options: argparse.Namespace) -> None:
    data, warmup = examples(options.steps * BATCH_SIZE // EPOCHS), options.steps // 10
    if options.trainer:
        arguments = TrainingArguments(
            "trainer",
            per_device_train_batch_size=BATCH_SIZE,
            num_train_epochs=EPOCHS,
            learning_rate=options.lr,
            warmup_steps=warmup,
            logging_steps=1,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            use_cpu=options.devices == ["cpu"],
        )
        Trainer(model, arguments, train_dataset=data).train()
        return
    optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], lr=options.lr)
    scheduler = get_linear_schedule_with_warmup(optimizer, warmup, options.steps)
    model.train()
    loader = DataLoader(data, BATCH_SIZE, shuffle=True)
    for _epoch in range(EPOCHS):
        for batch in loader:
            model(**{name: rows.to(model.device) for name, rows in batch.items()}).loss.backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()


@torch.no_grad()
def evaluate(model: torch.nn.Module, held_out: torch.Tensor) -> None:
    rows = held_out.to(model.device)
    print(f"\nheld-out loss {model(input_ids=rows, labels=rows).loss.item()}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--base", type=Path, required=True, help="folder of the base model")
    parser.add_argument("--layers", type=int, default=32)
    parser.add_argument("--devices", type=lambda text: text.split(","), default="cpu")
    parser.add_argument("--dtype", default="bfloat16", help="of the base model")
    parser.add_argument("--quantize", choices=["nf4", "int8"], help="the base model, by bitsandbytes or torchao")
    parser.add_argument("--lora", action="store_true")
    parser.add_argument("--trainer", action="store_true")
    parser.add_argument("--lr", type=float, default=5e-3)
    parser.add_argument("--steps", type=int, default=48)
    parser.add_argument("--create", action="store_true")
    parser.add_argument("--evaluate", type=Path, nargs="+", metavar="FOLDER")
    options = parser.parse_args()
    if any(device.startswith("sim") for device in options.devices):  # as scripts for an NPU import its backend
        from support import sim_device

        sim_device.register()
        os.environ["ACCELERATE_TORCH_DEVICE"] = "sim"  # Accelerate does not find it by itself
    torch.manual_seed(0)
    held_out = torch.stack([example["input_ids"] for example in examples(16)])
    if options.create:
        create(options.base, options.layers)
        evaluate(load(options.base, options), held_out)
    elif options.evaluate:
        for folder in options.evaluate:
            evaluate(load(folder, options), held_out)
            model = build(options)
            # The file also has the parts of quantized weights, which `load_state_dict` does not expect.
            model.load_state_dict(load_file(folder / "model.safetensors"), strict=not options.quantize)
            evaluate(model, held_out)
    else:
        model = build(options)
        train(model, options)
        evaluate(model, held_out)


if __name__ == "__main__":
    main()
