"""Describe what a loop needs of its node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from adpsgd_node.core.assignment.data_sums import DataSums
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.model_buffer.header import DataParallelRank, Header
from adpsgd_node.trainer.agreement.agreements import AgreementHost
from adpsgd_node.trainer.data.drawing import Source
from adpsgd_node.trainer.progress import Progress
from adpsgd_node.trainer.random_numbers.seeds import Agree
from adpsgd_node.trainer.rate.plateau import Channel


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopHost:
    """What a loop needs of its node."""

    source: Source
    progress: Callable[[], Progress]
    count: Callable[[int], None]
    """Adds samples that belong to no step to this node's count, and wakes the daemon."""
    header: Header
    view: Header
    """The header as this rank sees it; see `Node`."""
    plateau: Channel
    run_id: str
    seed: int
    """A seed that differs between nodes."""
    order_seed: Agree
    """Returns the seed of the order of the data, which is the same on all nodes."""
    compare_data: Callable[[DataSums], None]
    """Asks the daemon to compare sums over a few samples of the training set with those of other nodes."""
    rank: DataParallelRank
    """This process's place among the ranks of the node."""
    target_steps: int
    target_epochs: int
    """The values of `--steps` and `--epochs`; 0 for an option that is not given."""
    stops_alone: bool
    """Whether this node may stop at a step of its own. False with allreduce, where all nodes step and stop together."""
    between_batches: Callable[[], None]
    """Saves a requested state, for a loop that does not ask `should_stop`; raises `SystemExit` if the node leaves."""
    save_last_state: Callable[[], None]
    finish: Callable[[FinishReason], object]
    keeps_best: Callable[[], bool]
    """Returns whether the script's last evaluation may still choose the run's model."""
    vote_to_end: Callable[[], None]
    script_folder: str
    """See `Attached.script_folder`."""
    agreement: AgreementHost
    number: int = 1
    """The number of this training among the script's."""
