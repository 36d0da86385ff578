"""The model buffer: a flat copy of the model in memory that daemon and trainer share."""

from adpsgd_node.model_buffer.base import ModelBuffer
from adpsgd_node.model_buffer.header import Command, Header, TrainerState
from adpsgd_node.model_buffer.layout import Layout, Placement, Segment, TensorSpec, describe_difference
from adpsgd_node.model_buffer.shared import DeltaApplier, SharedModelBuffer
from adpsgd_node.model_buffer.staged import StagedModelBuffer

__all__ = [
    "Command",
    "DeltaApplier",
    "Header",
    "Layout",
    "ModelBuffer",
    "Placement",
    "Segment",
    "SharedModelBuffer",
    "StagedModelBuffer",
    "TensorSpec",
    "TrainerState",
    "describe_difference",
]
