"""A small PyTorch script that trains on any device, and logs its optimizer's steps and its model's error."""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path

import sim_device  # beside this script
import torch
from torch import nn

import adpsgd_node


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--log", type=Path, required=True)
    parser.add_argument("--device", required=True)
    parser.add_argument("--on-cpu", choices=["head", "trained"], help="the parameters that stay on the CPU")
    parser.add_argument("--without", choices=["page-locking", "streams"], help="what the simulated device lacks")
    parser.add_argument("--dtype", default="float32")
    parser.add_argument("--end-when", type=Path, help="file after whose appearance it ends the run")
    options = parser.parse_args()
    if options.device == "sim":
        sim_device.register(streams=options.without != "streams", page_locking=options.without is None)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 1))
    model[0].bias.requires_grad_(False)
    model.to(options.device, getattr(torch, options.dtype))
    if options.on_cpu == "trained":
        model[0].requires_grad_(False)
        model[1].cpu()
    if options.on_cpu:
        model[3].cpu()
        for layer in (model[1], model[3]):  # as the hooks of a `device_map` do
            layer.register_forward_pre_hook(lambda module, inputs: inputs[0].to(module.weight.device))
    optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], lr=0.01)
    held_out = torch.randn(256, 8)

    def error(inputs: torch.Tensor) -> torch.Tensor:
        """Return the mean squared error; that of an untrained model is about 4."""
        inputs = inputs.to(model[0].weight)
        return (model(inputs).to(inputs.device) - inputs[:, :4].sum(1, keepdim=True)).float().square().mean()

    def log(event: str) -> None:
        steps = max((int(state["step"]) for state in optimizer.state.values()), default=0)
        with torch.no_grad(), options.log.open("a") as file:
            model.eval()
            entry = {"optimizer_steps": steps, "error": error(held_out).item(), "weights": model[3].weight.tolist()}
            model.train()
            print(json.dumps({"event": event, **entry}), file=file)

    with adpsgd_node.join(model, optimizer, batch_size=32) as node:
        log("joined")
        while not node.should_stop:
            loss = error(torch.randn(32, 8))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            node.log(loss=loss)
            time.sleep(0.02)  # stands for computation
            if options.end_when is not None and options.end_when.exists():
                options.end_when = None
                node.end_run()
    log("finished")


if __name__ == "__main__":
    main()
