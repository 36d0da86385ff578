"""Print how far the weights in a file are from a run's model, relative to their norm, for each pair of arguments."""

import sys

import torch
from safetensors.torch import load_file

WRAPPERS = ("_forward_module", "_orig_mod", "default")
"""Parts of names that Fabric, torch.compile and PEFT add to a model, and may leave out of its file."""


def weights(file):
    # The program has just written this file, and pickles its own classes into it.
    saved = load_file(file) if file.endswith(".safetensors") else torch.load(file, weights_only=False)
    saved = saved.get("state_dict", saved.get("model", saved))
    tensors = saved.state_dict() if isinstance(saved, torch.nn.Module) else saved
    first_names = {tensor.data_ptr(): name for name, tensor in reversed(tensors.items())}  # tied weights count once
    return {
        ".".join(part for part in name.split(".") if part not in WRAPPERS): tensor.double().flatten()
        for name, tensor in tensors.items()
        if tensor.is_floating_point() and first_names[tensor.data_ptr()] == name
    }


def distance(own, run):
    """Compare all tensors of the program's file, which may hold only an adapter."""
    if unknown := sorted(own.keys() - run.keys()):
        sys.exit(f"the run's model lacks {unknown[0]}; it has {', '.join(run)}")
    ones, others = (torch.cat([tensors[name] for name in own]) for tensors in (own, run))
    return ((ones - others).norm() / others.norm()).item()


if __name__ == "__main__":
    models = [weights(file) for file in sys.argv[1:]]
    print(*map(distance, models[::2], models[1::2]))
