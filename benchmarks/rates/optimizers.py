"""Compute the updates of SGD with momentum, AdamW and Muon for many replicas at once."""

from __future__ import annotations

import torch
from torch import Tensor

from rates.case import Script
from rates.model import Model


def updates_of(script: Script, weights: Tensor, gradients: Tensor, moments: Tensor, steps: Tensor) -> Tensor:
    """Return what a step at a learning rate of 1 subtracts from each model [rows, parameters].

    moments: [2, rows, parameters], which this advances. steps: the number of each model's step, [rows, 1].
    """
    first, second = moments
    if script.optimizer == "SGD":
        return first.mul_(0.9).add_(gradients).add_(weights, alpha=1e-4)
    first.lerp_(gradients, 0.1)
    second.mul_(script.beta2).addcmul_(gradients, gradients, value=1 - script.beta2)
    updates = torch.add(second, 1e-16).rsqrt_().mul_(first).mul_((1 - script.beta2**steps).sqrt() / (1 - 0.9**steps))
    if script.optimizer == "Muon":  # for the matrices of the blocks; the embeddings keep AdamW
        assert isinstance(script.problem, Model), "only the language model has blocks"
        for start, (rows, columns) in list(script.problem.places())[2:]:
            part = slice(start, start + rows * columns)
            nesterov = gradients[:, part].lerp(first[:, part], 0.9).view(-1, rows, columns)
            # The factor gives the update the size of AdamW's (Liu et al. 2025, arXiv 2502.16982).
            updates[:, part] = 0.2 * max(rows, columns) ** 0.5 * _orthogonal(nesterov).flatten(1)
    return updates


def _orthogonal(matrices: Tensor) -> Tensor:
    """Return about the nearest orthogonal matrices [count, rows, columns], by five Newton-Schulz iterations."""
    if matrices.shape[1] > matrices.shape[2]:
        return _orthogonal(matrices.mT).mT
    x = matrices / matrices.norm(dim=(1, 2), keepdim=True).clamp(min=1e-7)
    for _ in range(5):
        gram = x @ x.mT
        x = x.baddbmm(gram.baddbmm(gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
    return x
