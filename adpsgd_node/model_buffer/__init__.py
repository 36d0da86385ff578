"""Share the model between a node's daemon and its trainer, as one flat fp32 vector in shared memory.

The daemon reads the model to average it with peers, and writes the resulting *deltas*. The trainer adds the deltas to
its parameters. There is no lock, because a killed or stopped process would block the other one. Instead, each array and
each header field has one writer while the script trains.

- `layout` places the tensors in the vector, and cuts the vector into the chunks that nodes exchange.
- `base` is the interface `ModelBuffer`, with what its two implementations have in common.
- `shared` is for fp32 models on the CPU: the parameters themselves lie in the buffer, so nothing is copied.
- `staged` is for all other cases, such as GPUs, other dtypes and several ranks: chunks and deltas are copied.
- `header` has the counters, flags and requests at the start of the buffer.
- `assigned_table` is the part of the header that tells the trainer which samples to train.
- `agreement_table` is the part through which the trainer asks for the agreed model of an epoch.
- `ordering` puts fences around the counters and flags, on processors that reorder accesses to memory.
- `rank_memory` and `ring` are a separate memory, through which rank 0 of a node leads the node's other ranks.

The trainer may be killed at any point, so both implementations can be repaired without losing a delta or applying it
twice. Decisions 2, 6 and 9 in docs/internals/decisions/ give the reasons for this design.
"""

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
