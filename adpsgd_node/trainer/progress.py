"""Progress and result of the whole run, as a script reads them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.core.loop.passes import Run
from adpsgd_node.model_buffer import Header
from adpsgd_node.model_buffer.header import count_nodes, read_place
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
    steps, samples, target, weighted, weighted_target = _counts(header, totals, script_target)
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


def _counts(header: Header, totals: tuple[int, int] | None, script_target: int) -> tuple[int, int, int, int, int]:
    """Return the run's steps, samples and target, and the last two as weighted; see `read_progress`."""
    steps = header.global_steps if header.global_steps > header.step else header.step
    samples = header.global_samples if header.global_samples > header.samples else header.samples
    (steps, samples), target = totals or (steps, samples), header.target_samples or script_target
    if not header.rate_factor:
        return steps, samples, target, samples, target
    # With the gain of `adascale`, a factor on the learning rate, a sample may count less than one toward the target.
    own, heard = header.samples - header.extra_samples, header.weighted_samples
    return steps, samples, target, heard if heard > own else own, header.weighted_target or target


class RunReader:
    """Returns the run's progress in the form that `core/loop` uses.

    Loader, schedulers and checks all ask in each step, so the answer is derived again only if the header has changed.
    """

    def __init__(self, header: Header, view: Header, ended: Callable[[], bool]) -> None:
        """header: has the script's own target, which the daemon may not have read yet. view: has all other numbers.

        ended: returns whether the run has reached its target, or this node stops.
        """
        self.totals: Callable[[], tuple[int, int] | None] | None = None
        """Set if the algorithm or other ranks have a say, which the header does not show; see `StepStrategy.totals`."""
        self._header, self._view, self._ended = header, view, ended
        self._seen: tuple[object, ...] = ()
        self._run = Run()
        self._heard = self._earlier = 0
        """The last progress from the daemon, and the part of that progress which is surely not this node's own."""

    def read(self) -> Run:
        """Return how far the run is."""
        view = self._view
        seen = bytes(view.from_daemon), view.step, view.samples, self._header.script_target
        if seen != self._seen or self._run.ended or self.totals is not None:
            self._seen = seen
            steps, samples, _, done, target = _counts(view, self.totals() if self.totals else None, seen[-1])
            # After a restart, a single node's own samples no longer show the run's progress, and the daemon's count
            # lags behind quick steps. Without that lag added, a pass would reach into the next epoch.
            earlier = done - view.samples + view.extra_samples
            if earlier >= self._earlier or done < self._heard or self.totals or count_nodes(view) > 1:
                self._earlier = earlier
            self._heard, lag = done, self._earlier - earlier
            self._run = Run(done + lag, target, steps, self._ended(), samples - done, view.pending_extra)
        return self._run

    def forget(self) -> None:
        """Make the next `read` derive its answer again, as `ended` has changed for a reason outside the header."""
        self._seen = ()


def told_to_leave(header: Header, samples: int = 0) -> bool:
    """Return whether this node leaves while the run goes on, so that its half-trained model is not a result.

    samples: the samples of the whole run, if the caller has a more recent count than the daemon.
    """
    target = header.target_samples
    return bool(header.leaving) and not (target and max(samples, header.global_samples) >= target)
