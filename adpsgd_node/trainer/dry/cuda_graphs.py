"""Keep dry iterations and CUDA graphs out of each other's way.

torch.compile with `mode="reduce-overhead"` records graphs, whose outputs and gradients lie in memory that the next
replay overwrites. It also expects each tensor to die where it has died in the recording. So the node only keeps copies.
"""

from __future__ import annotations

import sys
from typing import Any

import torch

from adpsgd_node.errors import ConfigError


def has_cuda_graphs(device: torch.device) -> bool:
    """Return whether torch.compile replays CUDA graphs on a device."""
    return _manager_of(device) is not None


def note_backward(device: torch.device) -> None:
    """Mark that no backward pass follows, so that torch.compile records no graph for each further forward pass."""
    if (manager := _manager_of(device)) is not None:
        manager.running_forwards_with_pending_backwards = False


def is_capturing() -> bool:
    """Return whether this thread records its work on a device of CUDA into a graph."""
    return torch.cuda.is_current_stream_capturing()


def hidden_backward_error(fact: str) -> ConfigError:
    """Return the error for a script whose backward passes run without a call that the node could leave out."""
    return ConfigError(
        f"the script {fact}. The nodes share a script's steps by its calls of backward(), and a replay of a CUDA graph "
        'makes none. Call backward() in each step, and get the graphs from torch.compile(mode="reduce-overhead") or '
        "torch.cuda.make_graphed_callables; or let the script call adpsgd_node.join, and start it without --auto"
    )


def _manager_of(device: torch.device) -> Any:
    trees = sys.modules.get("torch._inductor.cudagraph_trees")
    if trees is None or device.type != "cuda":
        return None
    return trees.get_manager(device.index, create_if_none_exists=False)
