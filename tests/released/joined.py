"""Train on the loader of `gan.py` with the two lines that 2b954a5e asks for; it runs under that program and under ours.

adpsgd-node up --epochs 4 tests/released/joined.py --sampler weighted
"""

from __future__ import annotations

import torch
from gan import EPOCHS, Steps, build_loader, parse

import adpsgd_node


def main() -> None:
    options = parse()
    torch.manual_seed(3)
    loader, model = build_loader(options.sampler), torch.nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
    steps = Steps(options, optimizer)
    node = adpsgd_node.join(model, optimizer)
    loader = node.loader(loader)
    for _ in range(EPOCHS):
        for inputs, rows in loader:
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            steps.note(rows)
        schedule.step()
    node.finish()


if __name__ == "__main__":
    main()
