"""Train a model in a plain loop, together with other nodes: `adpsgd-node up --samples 200000 plain_loop.py`."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import adpsgd_node


def main() -> None:
    torch.manual_seed(0)  # the same model and data on all nodes
    teacher = nn.Linear(16, 1)  # what all nodes are to learn
    model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    inputs = torch.randn(20_000, 16)
    data = TensorDataset(inputs, teacher(inputs).detach())
    loader = DataLoader(data, batch_size=64, shuffle=True)

    with adpsgd_node.join(model, optimizer) as node:  # at its end, `model` is the same on all nodes
        loader = node.loader(loader)  # this node's part of each epoch
        while not node.should_stop:
            for batch, answers in loader:
                loss = nn.functional.mse_loss(model(batch), answers)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                node.log(loss=loss.item())


if __name__ == "__main__":  # workers of a loader may run this file again
    main()
