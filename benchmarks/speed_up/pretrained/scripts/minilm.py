"""Fine-tune all of MiniLM with AdamW, to predict the category of a fortune from its first words.

The texts and their categories were collected by the authors of fortune-mod, and come from Debian's package fortunes.
"""

from __future__ import annotations

import argparse
import json
import random
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, Subset, TensorDataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer, get_linear_schedule_with_warmup

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
CATEGORIES = ("computers", "definitions", "men-women", "politics", "science", "songs-poems", "work", "zippy")
EPOCHS, TOKENS = 2, 16


def fortunes(folder: Path, count: int) -> TensorDataset:
    """Return tokens, masks and labels of `count` different fortunes, in an order that does not depend on the seed."""
    labels = {
        " ".join(words[:TOKENS]): label
        for label, category in enumerate(CATEGORIES)
        for fortune in (folder / category).read_text("utf-8").split("\n%\n")
        if (words := fortune.split())
    }
    texts = random.Random(0).sample(sorted(labels), count)
    encoded = AutoTokenizer.from_pretrained(MODEL)(
        texts, truncation=True, padding=True, max_length=TOKENS, return_tensors="pt"
    )
    return TensorDataset(encoded["input_ids"], encoded["attention_mask"], torch.tensor([labels[t] for t in texts]))


@torch.no_grad()
def evaluate(model: nn.Module, data: Subset) -> float:
    """Return the mean loss."""
    model.eval()
    losses = (
        functional.cross_entropy(model(tokens, mask).logits, labels, reduction="sum").item()
        for tokens, mask, labels in DataLoader(data, batch_size=50)
    )
    return sum(losses) / len(data)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="folder with a file of fortunes for each category")
    parser.add_argument("--train", type=int, default=2560, help="fortunes to train on")
    parser.add_argument("--held-out", type=int, default=2500, help="fortunes to evaluate on")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--validate", action="store_true", help="also evaluate before each epoch")
    options = parser.parse_args()

    torch.manual_seed(options.seed)
    data = fortunes(options.data, options.held_out + options.train)
    held_out = Subset(data, range(options.held_out))
    loader = DataLoader(Subset(data, range(options.held_out, len(data))), batch_size=8, shuffle=True)
    model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(CATEGORIES))
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, weight_decay=0.01, fused=True)
    steps = EPOCHS * len(loader)
    scheduler = get_linear_schedule_with_warmup(optimizer, steps // 10, steps)

    earlier = []
    for _ in range(EPOCHS):
        if options.validate:
            earlier.append(evaluate(model, held_out))
        model.train()
        for tokens, mask, labels in loader:
            optimizer.zero_grad()
            model(tokens, mask, labels=labels).loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()

    result = {"loss": evaluate(model, held_out), "earlier_losses": earlier, "steps": steps}
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
