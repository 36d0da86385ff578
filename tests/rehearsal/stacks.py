"""List the stacks of the rehearsal, and the command lines of their script."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

SCRIPT = Path(__file__).with_name("fine_tune.py")


@dataclass(frozen=True, slots=True)
class Stack:
    """One way to fine-tune."""

    what: str
    options: str
    """Of the script."""
    joiners_dtype: str = "bfloat16"
    """Of the base model on the node that joins; the first node has bfloat16."""
    is_split: bool = False
    """Whether its layers lie on two devices."""


STACKS = {
    "full": Stack("full fine-tuning in bf16, plain loop", "--lr=1e-3"),
    "lora": Stack("LoRA, Trainer", "--lora --trainer"),
    "qlora": Stack(
        "QLoRA with bitsandbytes, bf16 beside fp16, Trainer",
        "--lora --quantize=nf4 --trainer",
        joiners_dtype="float16",
    ),
    "torchao": Stack("LoRA on int8 weights of torchao, plain loop", "--lora --quantize=int8"),
    "device_map": Stack("LoRA with layers on two devices, plain loop", "--lora", is_split=True),
}
