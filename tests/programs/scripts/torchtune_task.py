"""Provide the data of `torchtune.yaml`. As a script, write its base model, or print an adapter's held-out loss."""

import sys
from pathlib import Path
from types import SimpleNamespace

import torch
from make_text import WORDS, sentences
from omegaconf import OmegaConf
from torchtune import config

BASE = Path("base/model.pt")


def tokenizer():
    return SimpleNamespace(pad_id=WORDS)


def dataset(_tokenizer):
    """Return rows of unequal lengths, as the recipe weights each micro-batch by its tokens."""
    rows = [row[: len(row) - index % 8] for index, row in enumerate(sentences("train"))]
    return [{"tokens": row, "labels": row} for row in rows]


def main(adapter=None):
    torch.manual_seed(0)
    model = config.instantiate(OmegaConf.load("torchtune.yaml").model)
    if adapter is None:
        BASE.parent.mkdir()
        torch.save({name: tensor for name, tensor in model.state_dict().items() if "lora" not in name}, BASE)
        return
    model.load_state_dict(torch.load(BASE) | torch.load(adapter))
    rows = torch.tensor(sentences("test"))
    loss = torch.nn.functional.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())
    print(f"held-out loss: {loss.item():.4f}")


if __name__ == "__main__":
    main(*sys.argv[1:])
