"""Define the one owner of a training loop's start, target and end.

A `Loop` has one driver at a time. Only that driver asks the daemon to begin the run at a position, tells it the
script's target, and finishes the node before the script asks for that.
"""

from __future__ import annotations

import abc
from contextlib import AbstractContextManager, nullcontext

from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.passes import Pass


class LoopDriver(abc.ABC):
    """The contract between a `Loop` and one kind of training loop."""

    by_framework = False
    """Whether a framework runs the loop with our callback, which keeps it from the habits that `StepCheck` finds."""
    skips_steps_after_end = False
    """Whether the driver makes no-op steps after the node has finished, even if the script has no loader."""

    def __init__(self) -> None:
        self.asks_to_stop = False
        """Whether the script has asked `should_stop`, and so ends with the run."""
        self.counts_steps = False
        """Whether the loop counts steps and no epochs."""
        self.has_counter = False
        """Whether the script's loop ends by a counter of steps whose limit the node has read."""
        self.has_left_loop = False
        """Whether the node has finished, and the script is known to have left its training loop."""
        self.pass_is_elsewhere = False
        """Whether the latest pass has begun where none has trained so far, and so may only look at the data."""
        self.start_is_open = False
        """Whether `settle_start` is to be called before each step."""
        self.target_is_open = False
        """Whether `update_target` is to be called after each step."""
        self.inferred_target = 0
        """The length of the script's loop in samples, if that was read from its source; else 0."""

    def take_over(self, earlier: LoopDriver) -> None:
        """Keep what the loop's earlier driver has learned of the script."""
        self.asks_to_stop |= earlier.asks_to_stop
        self.start_is_open = earlier.start_is_open

    def describe_loop(self, place: str) -> str:
        """Return the kind and the place of the loop, for the user. place: the script's line at the join."""
        return f"that of the Trainer, called at {place}" if self.by_framework else f"around {place}"

    def release(self) -> None:  # noqa: B027 - most drivers have nothing to do here
        """Leave the script's code alone after the node has finished, as that code is about to train another model."""

    # The start

    @abc.abstractmethod
    def start(self, shown: int, *, jumps: bool) -> None:
        """Put the loop at its first epoch, and the run too if the script has resumed. Call it before the first pass.

        shown: the argument of the script's last call of `set_epoch`.
        jumps: whether the first pass goes straight to the run's epoch anyway.
        """

    def settle_start(self) -> None:
        """Correct the first epoch by what the first steps have shown."""
        self.start_is_open = False

    @abc.abstractmethod
    def begin_at(self, samples: int, left: int = 0, *, doubt: int = 0) -> bool:
        """Let the run begin or continue at `samples`, where the script's own checkpoint has left off.

        All ranks call this, before their first step or a few steps later; these steps then count on top. It waits for
        the daemon, which may refuse; `run` then shows where the run is. With allreduce, a run always begins at 0.

        left: the samples that the script's loop has yet to train; 0 if not known. If the run's target is just that
            many, the run begins at 0.
        doubt: by how much `samples` may be too high.

        Returns whether `samples` is a position in the run; it is not in a run that has begun at 0 in spite of them.
        Raises `ConfigError` if the run has kept an older model, and no other node could train what the script skips.
        """

    def jumps_to_epoch(self) -> bool:
        """Return whether a pass that begins goes straight to the run's epoch, without a pass for each earlier one."""
        return self.counts_steps

    # The target

    @abc.abstractmethod
    def update_target(self) -> None:
        """Tell the daemon the script's target, if that is known by this step."""

    # The steps

    def step_follows_collecting(self) -> None:  # noqa: B027 - most drivers have nothing to do here
        """Note that a step begins while `Passes.only_collects` is set."""

    def after_step(self) -> None:  # noqa: B027 - most drivers have nothing to do here
        """Note that a round of optimizer steps has ended, also a no-op step."""

    def before_first_batch(self, this: Pass, *, at_join: bool = False) -> None:  # noqa: B027 - likewise
        """Note that the script asks for the first batch of a pass. May raise an exception that leaves the epoch.

        at_join: whether the script has had that batch and its backward pass, as it has only just joined.
        """

    def pass_ended(self) -> None:  # noqa: B027 - likewise
        """Note that a training pass has no further batch."""

    def position(self) -> int:
        """Return the samples that one machine has trained at this point, if the script makes all its iterations."""
        return 0

    def replacing_weights(self) -> AbstractContextManager[None]:
        """Return a block in which the node itself changes the model."""
        return nullcontext()

    def finishes_before_use(self) -> bool:
        """Finish if the script is about to validate or save after its last batch; return whether it has finished."""
        return False

    def explains_rate(self) -> bool:
        """Return whether a rate that the script has just changed by hand follows the run."""
        return False

    def counted(self) -> tuple[int, frozenset[str]]:
        """Return the script's steps if it ends by a counter, and the last name of that counter."""
        return 0, frozenset()

    def samples_in_pass(self) -> int:
        """Return `Snapshot.in_pass`, if the script makes all its iterations; else 0."""
        return 0

    # The end

    @property
    @abc.abstractmethod
    def last_pass_has_ended(self) -> bool:
        """Whether the latest training pass has yielded all its batches, and the run has ended or ends with it."""

    def has_rounds_left(self) -> bool:
        """Return whether the script's outermost loop is known not to have had all its rounds."""
        return False

    def is_where_scripts_left(self) -> bool:
        """Return whether the script has come to where the scripts had left their loops, before their restart."""
        return False

    def reads_stream_again(self) -> bool:
        """Return whether a stream that has ended begins again in the same pass, to supply the gain's extra samples."""
        return False

    @abc.abstractmethod
    def report_loop_end(self) -> None:
        """Tell the loop's `ScriptMemory` if the script has left its loop, which no call of the script may show."""

    @abc.abstractmethod
    def loop_ended(self) -> None:
        """Note that the node is about to finish, by `finish` or at the script's own request."""

    @abc.abstractmethod
    def finish(self, reason: FinishReason) -> bool:
        """Agree with the other nodes on the run's model; return False if the node has finished or left already."""
