"""Fine-tune all of an ImageNet ResNet-18 with SGD on Fashion-MNIST, at its size of 28 x 28 pixels.

Images and labels are Zalando's (Xiao, Rasul and Vollgraf 2017; MIT license), from Debian's package
dataset-fashion-mnist.
"""

from __future__ import annotations

import argparse
import gzip
import json
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset
from transformers import AutoModelForImageClassification

MODEL = "microsoft/resnet-18"
EPOCHS = 2
MEAN, DEVIATION = 0.286, 0.353


def images(folder: Path, part: str, count: int) -> TensorDataset:
    """Return the first images [count, 3, 28, 28] of the part `train` or `t10k`, with their labels [count]."""

    def read(name: str, header_bytes: int, values: int) -> Tensor:
        with gzip.open(folder / f"{part}-{name}-ubyte.gz") as file:
            return torch.frombuffer(bytearray(file.read(header_bytes + values)), dtype=torch.uint8)[header_bytes:]

    gray = read("images-idx3", 16, count * 28 * 28).view(count, 1, 28, 28) / 255
    return TensorDataset(((gray - MEAN) / DEVIATION).expand(-1, 3, -1, -1), read("labels-idx1", 8, count).long())


@torch.no_grad()
def evaluate(model: nn.Module, data: TensorDataset) -> float:
    """Return the mean loss."""
    model.eval()
    losses = (
        functional.cross_entropy(model(pixels).logits, labels, reduction="sum").item()
        for pixels, labels in DataLoader(data, batch_size=250)
    )
    return sum(losses) / len(data)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="folder with the four files of Fashion-MNIST")
    parser.add_argument("--train", type=int, default=7680, help="images to train on")
    parser.add_argument("--held-out", type=int, default=10000, help="images to evaluate on")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--validate", action="store_true", help="also evaluate before each epoch")
    options = parser.parse_args()

    torch.manual_seed(options.seed)
    held_out = images(options.data, "t10k", options.held_out)
    loader = DataLoader(images(options.data, "train", options.train), batch_size=16, shuffle=True)
    model = AutoModelForImageClassification.from_pretrained(MODEL, num_labels=10, ignore_mismatched_sizes=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9, weight_decay=1e-4, fused=True)
    steps = EPOCHS * len(loader)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)

    earlier = []
    for _ in range(EPOCHS):
        if options.validate:
            earlier.append(evaluate(model, held_out))
        model.train()
        for pixels, labels in loader:
            optimizer.zero_grad()
            functional.cross_entropy(model(pixels).logits, labels).backward()
            optimizer.step()
            scheduler.step()

    result = {"loss": evaluate(model, held_out), "earlier_losses": earlier, "steps": steps}
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
