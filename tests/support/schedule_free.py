"""Schedule-free SGD (Defazio et al. 2024, arXiv 2405.15682), with the state that the package `schedulefree` has."""

from __future__ import annotations

import torch


class ScheduleFree(torch.optim.Optimizer):
    """Trains y = (1 - momentum) * z + momentum * x, and evaluates x, the average of all z. Only z is stored."""

    def __init__(self, parameters, lr: float, momentum: float = 0.9, warmup_steps: int = 0) -> None:
        counters = {"k": 0, "lr_max": -1.0, "weight_sum": 0.0, "weight_lr_power": 2.0, "train_mode": True}
        super().__init__(parameters, {"lr": lr, "momentum": momentum, "warmup_steps": warmup_steps, **counters})

    @torch.no_grad()
    def eval(self) -> None:
        (group,) = self.param_groups
        for y in group["params"] if group["train_mode"] else ():
            y.copy_(self.average(y))
        group["train_mode"] = False

    def average(self, y: torch.Tensor) -> torch.Tensor:
        """Return x for a parameter, in training."""
        beta = self.param_groups[0]["momentum"]
        return (y.detach() - (1 - beta) * self.state[y]["z"]) / beta

    @torch.no_grad()
    def step(self, closure=None) -> None:
        (group,) = self.param_groups
        group["k"] += 1
        rate = group["lr"] * min(1.0, group["k"] / (group["warmup_steps"] or 1))
        group["lr_max"] = max(group["lr_max"], rate)
        group["weight_sum"] += (weight := group["lr_max"] ** group["weight_lr_power"])
        for y in group["params"]:
            z = self.state[y].setdefault("z", y.detach().clone())
            x = self.average(y)
            z -= rate * y.grad
            y.copy_(z.lerp(x.lerp(z, weight / group["weight_sum"]), group["momentum"]))
