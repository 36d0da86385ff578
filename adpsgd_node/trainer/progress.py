"""Progress and result of the whole run, as a script reads them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.model_buffer import Header
from adpsgd_node.model_buffer.header import read_place
from adpsgd_node.wire.trainer import Agreed


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """Progress of the run, as last reported to this node."""

    steps: int
    """Optimizer steps of all nodes together."""
    samples: int
    """Samples of all nodes together."""
    target_samples: int
    """Samples after which the run stops; 0: no target is set. With `adascale`, this is a running estimate, unless
    `--samples` sets it."""
    epoch: float | None
    """`weighted_samples` divided by the samples in an epoch of this script, or else of the run; None: not known."""
    fraction: float
    """`weighted_samples / weighted_target`, at most 1; 0 without a target."""
    nodes: int = 1
    """Number of nodes that are training."""
    extra_samples: int = 0
    """The part of `samples` that `adascale` has trained in addition to those of one machine."""
    extra_target: int = 0
    """The same part of `target_samples`."""

    @property
    def weighted_samples(self) -> int:
        """`samples - extra_samples`, which schedules and epochs follow.

        With `adascale` and without `--samples`, one machine would have come about as far with this many samples.
        """
        return self.samples - self.extra_samples

    @property
    def weighted_target(self) -> int:
        """The value of `weighted_samples` at which the run stops; 0 if the run has no target."""
        return self.target_samples - self.extra_target


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """Result of a finished run."""

    path: Path | None
    """The model file, or the index of its files with `--max-shard-size`, in `node.output`.

    If the disk is full, a warning says that the daemon writes it later, or that it is in a temporary folder.
    """
    consensus_distance: float
    """Estimated upper bound of the relative distance between this node's model and its neighbors' when they agreed. It
    is 0 for a single node, and infinite if the node could not compare its model with theirs."""
    steps_total: int
    """Optimizer steps of all nodes together."""
    samples_total: int
    """Samples of all nodes together."""
    members: int
    """Nodes that agreed, this one included."""
    best: bool = False
    """Whether the model is that of the run's best evaluation (`node.keep_best`)."""


def result_of(agreed: Agreed, path: Path | None) -> Result:
    """Build the result of a run from the daemon's message `agreed` and the path of the model file."""
    return Result(
        path=path,
        consensus_distance=agreed.consensus_distance,
        steps_total=agreed.steps_total,
        samples_total=agreed.samples_total,
        members=agreed.members,
        best=bool(agreed.best),
    )


def read_progress(
    header: Header, dataset_size: int | None, totals: tuple[int, int] | None = None, script_target: int = 0
) -> Progress:
    """Return the run's progress as the daemon has reported it, but at least this node's own steps and samples.

    dataset_size: samples in an epoch, if this script knows them. Otherwise the run's value is used.
    totals: steps and samples of the run, if the caller knows them more exactly than the daemon.
    script_target: the target in samples that the script has set. It applies while the daemon reports no target.
    """
    heard = max(header.global_steps, header.step), max(header.global_samples, header.samples)
    (steps, samples), target = totals or heard, header.target_samples or script_target
    weighted, weighted_target = samples, target
    # With the gain of `adascale`, a factor on the learning rate, a sample may count less than one toward the target.
    if header.rate_factor:
        weighted = max(header.weighted_samples, header.samples - header.extra_samples)
        weighted_target = header.weighted_target or target
    dataset_size = dataset_size or header.dataset_size
    place = read_place(header)
    return Progress(
        steps=steps,
        samples=samples,
        target_samples=target,
        epoch=weighted / dataset_size if dataset_size else None,
        fraction=min(1.0, weighted / weighted_target) if target else 0.0,
        nodes=1 if place is None else place.count,
        extra_samples=samples - weighted,
        extra_target=target - weighted_target,
    )


def told_to_leave(header: Header, samples: int = 0) -> bool:
    """Return whether this node leaves while the run goes on, so that its half-trained model is not a result.

    samples: the samples of the whole run, if the caller has a more recent count than the daemon.
    """
    target = header.target_samples
    return bool(header.leaving) and not (target and max(samples, header.global_samples) >= target)
