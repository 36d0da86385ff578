"""Describe which tensors of a model are averaged, which each node keeps to itself, and which must be equal."""

from __future__ import annotations

from adpsgd_node.core.tensor import Segment
from adpsgd_node.daemon.model.training import TrainerView
from adpsgd_node.text import join_names


def tensor_groups(training: TrainerView, *, keeps_own: bool) -> dict[str, str]:
    """Return these three groups of tensors as fields of a log line; empty groups are left out.

    keeps_own: whether nodes keep their own buffers in this run, instead of averaging them.
    """
    model_buffer = training.model_buffer
    assert model_buffer is not None, "a node joins with a model"
    specs = [placement.spec for placement in model_buffer.layout.placements]
    parameters = sum(spec.segment is Segment.PARAMETERS for spec in specs)
    own = [specs[position].name for position in training.own_buffers] if keeps_own else []
    buffers = [spec.name for spec in specs if spec.segment is Segment.BUFFERS and spec.name not in own]
    compared = list(training.initial_digests.tensors) if training.initial_digests else []
    averaged = f"{parameters} parameters" + (f" and {join_names(buffers)}" if buffers else "")
    found = {"averaged": averaged, "own": join_names(own), "same_on_all": join_names(compared)}
    return {field: text for field, text in found.items() if text}
