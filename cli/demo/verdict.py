"""Compare the final models of a demo's nodes, and summarize the run."""

from __future__ import annotations

import itertools
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from adpsgd_cli.demo.cluster import Cluster, NodeProcess
from adpsgd_cli.demo.history import ProgressHistory
from adpsgd_cli.demo.plan import DemoPlan
from adpsgd_cli.node.status_view import number
from adpsgd_node.checkpoint.models.stored_model import read_metadata, read_tensors
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.settings.setting import choice

Model = Mapping[str, NDArray[np.float32]]


def widest_distance(models: Sequence[Path]) -> float:
    """Return the largest relative distance between any two models; 0 for a single one.

    Raises `AdpsgdError` when a file cannot be read, or the files hold different tensors.
    """
    tensors = [read_tensors(path) for path in models]
    for path, model in zip(models[1:], tensors[1:], strict=True):
        if {name: value.shape for name, value in model.items()} != {
            name: value.shape for name, value in tensors[0].items()
        }:
            raise AdpsgdError(
                f"{path} holds other tensors than {models[0]}, so the models cannot be compared: run this command again"
            )
    return max((relative_distance(one, other) for one, other in itertools.combinations(tensors, 2)), default=0.0)


def relative_distance(one: Model, other: Model) -> float:
    """Return |one - other| / min(|one|, |other|) over all tensors, summed in float64."""
    apart = ones = others = 0.0
    for name, value in one.items():
        a, b = value.astype(np.float64), other[name].astype(np.float64)
        apart += float(np.sum((a - b) ** 2))
        ones += float(np.sum(a**2))
        others += float(np.sum(b**2))
    norm = math.sqrt(min(ones, others))
    return math.sqrt(apart) / norm if norm else (0.0 if not apart else math.inf)


def read_result(path: Path) -> dict[str, float]:
    """Return what a node's script measured on held-out data; empty if it wrote nothing. Raises `AdpsgdError`."""
    try:
        content = json.loads(path.read_text())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise AdpsgdError(
            f"cannot read {path} ({error}): run this command again, which writes this file again"
        ) from None
    if not isinstance(content, dict):
        raise AdpsgdError(f"{path} is damaged: run this command again, which writes this file again")
    return {key: float(value) for key, value in content.items() if isinstance(value, int | float)}


def worst_result(nodes: Sequence[NodeProcess]) -> tuple[float | None, float | None]:
    """Return the lowest test accuracy and highest test loss of models that are practically equal; None if unknown."""
    results = [read_result(node.result) for node in nodes]
    accuracies, losses = ([each[key] for each in results if key in each] for key in ("test_accuracy", "test_loss"))
    return min(accuracies, default=None), max(losses, default=None)


def summarize(plan: DemoPlan, cluster: Cluster, history: ProgressHistory, wall_s: float) -> dict[str, object]:
    """Return the result, from the nodes' statuses and the files of those not killed. Raises `AdpsgdError`."""
    survivors = cluster.survivors
    written = [read_metadata(node.model) for node in survivors]
    accuracy, loss = worst_result(survivors)
    return {
        "nodes": plan.nodes,
        "survivors": len(survivors),
        # The last status is older than the end of the run; the model files hold the final counts.
        "samples_total": max([history.samples_total, *(int(model.get("samples", 0)) for model in written)]),
        "steps_total": max([history.steps_total, *(int(model.get("steps", 0)) for model in written)]),
        "exchanges_total": history.exchanges_total,
        "test_accuracy": accuracy,
        "test_loss": loss,
        "consensus_distance": widest_distance([node.model for node in survivors]),
        "tolerance": plan.tolerance,
        "wall_s": round(wall_s, 3),
        "model": str(survivors[0].model),
        "task": str(plan.task),
        "topology": choice(plan.topology),
        "codec": choice(plan.codec),
        "killed": plan.victim,
    }


def format_result(result: dict[str, object]) -> str:
    """Format the result as text."""
    accuracy = result["test_accuracy"]
    judged = f"test accuracy {accuracy:.4f} of the averaged model; " if isinstance(accuracy, float) else ""
    distance = result["consensus_distance"]
    assert isinstance(distance, float)
    return "\n".join(
        (
            f"{result['survivors']} of {result['nodes']} nodes finished in {result['wall_s']} s: "
            f"{result['samples_total']} samples, {result['steps_total']} steps, {result['exchanges_total']} exchanges",
            f"{judged}the models differ by {number(distance, 3)} at most (tolerance {result['tolerance']})",
            f"model: {result['model']}",
            f"plot:  {result['plot']}",
        )
    )
