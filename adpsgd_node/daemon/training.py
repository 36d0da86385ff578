"""Follow and steer the trainer through the model buffer that it shares with the daemon.

`TrainerView` owns the model buffer. From the buffer's header it reads the trainer's steps and whether the loss is
finite, and there it writes the run's progress, its target and commands for the trainer. It also finds out whether the
node is *poisoned*, that is, has NaN or infinite parameters. `tensor_groups` describes the model's tensors for the log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors
from adpsgd_node.core.joining.run_data import RunData
from adpsgd_node.core.joining.setup import NO_SETUP, Setup, differences
from adpsgd_node.core.rate_history import RateHistory
from adpsgd_node.core.tensor import FrozenDigests, Segment, TensorSpec
from adpsgd_node.errors import SchemaMismatchError
from adpsgd_node.model_buffer import Layout, ModelBuffer, SharedModelBuffer, StagedModelBuffer
from adpsgd_node.model_buffer.header import STEP_SECONDS_ENTRIES, Command, DataParallelRank, write_place
from adpsgd_node.model_buffer.layout import describe_difference
from adpsgd_node.text import join_names, printable
from adpsgd_node.wire.trainer import Ready

RECOVERY_CHECK_S = 1.0
"""Pause between checks whether a node's parameters and loss, which were not finite, are finite again."""
DOUBT_CHECK_S = 1.0
"""Pause between checks of all parameters while only the loss is not finite."""
CHUNKS_PER_CHECK = 16
"""Chunks checked after one step for values that are not finite."""
LATE_LOSS_S = 2.0
"""How long after a recovery a loss that is not finite is ignored: it may be a mean that includes earlier steps."""
GAIN_STEPS = 200
"""A divergence is put down to the highest gain in at least so many steps before it, and at most twice as many. By the
time that NaN appears, the gain has often fallen: it backs off, and peers refuse a model that grows."""


@dataclass(frozen=True, slots=True)
class News:
    """The trainer's progress since the last call of `read_progress`."""

    steps: int
    """Steps made since then."""
    step_seconds: tuple[float, ...]
    """Seconds that each step took; of the last 1,024 steps at most."""


class TrainerView:
    """What the daemon knows of its node's trainer."""

    def __init__(self, chunk_bytes: int) -> None:
        self.model_buffer: ModelBuffer | None = None
        self.earlier_model_buffer: ModelBuffer | None = None
        """The model buffer before the script added trainable parameters; `finish_growing` copies the model from it."""
        self.result: ModelBuffer | None = None
        """The run's result, if it is kept apart from the model of a late or repeated script; see `KeptResult`."""
        self.is_waited_for = False
        """Whether the run stands still, and other nodes wait for a script without which this node could finish."""
        self.has_model = False
        """Whether the model buffer holds the run's parameters."""
        self.poison = ""
        """Why this node's parameters must not be sent to others; empty when they may."""
        self.diverged_gain = 1.0
        """The run's gain shortly before this node was last poisoned."""
        self.loss_non_finite_since = 0
        """First step at which the loss was not finite while the parameters were; 0: the loss is finite.

        A gradient scaler skips such a step, so it does no harm.
        """
        self.frozen: FrozenTensors | None = None
        """The frozen and constant tensors, as the trainer last described them."""
        self.initial_digests: FrozenDigests | None = None
        """Digests of the tensors that must be equal on all nodes, from this node's first script."""
        self.final_digests: FrozenDigests | None = None
        """The same digests after the trainer's last step; None before."""
        self.setup = NO_SETUP
        self.compares_setup = False
        """Whether peers must have the same `setup`. That holds for a later training that this node has yet to begin."""
        self.setup_difference = ""
        """In what a peer's settings have differed."""
        self.data = RunData()
        self.ready = Ready()
        """The script's latest `Ready`, without `rest`: it has the options of `join` that the daemon needs."""
        self.is_checkpoint_due = False
        """Whether the script has the run's result, and the checkpoint of that result is still to be written."""
        self.awaiting_agreement = False
        """The trainer has made its last step and waits for other nodes; it still writes its part of a checkpoint."""
        self.own_buffers: tuple[int, ...] = ()
        """Positions, in the model buffer, of the buffers that each node keeps to itself."""
        self.nodes = 1
        """Number of nodes that train."""
        self.device = ""
        """Name of the device that the script computes on; empty: not known."""
        self.settings = ""
        """The script's part of `SelfReport.trains`."""
        self.rates = RateHistory()
        self.code = b""
        """`Attach.code`, without the files that the script writes."""
        self.script_command: tuple[str, ...] = ()
        """The arguments with which python runs the script; empty: not known."""
        self._chunk_bytes = chunk_bytes
        self._seen_step = 0
        """The trainer's step at the last call of `read_progress`."""
        self._base = (0, 0)
        """Steps and samples of earlier model buffers, whose headers are gone."""
        self._base_extra = 0
        """Extra samples of earlier model buffers; see `extra_samples`."""
        self._progress_when_poisoned: tuple[int, int] | None = None
        """What `progress` returns while the node is poisoned; None if it is not poisoned."""
        self._check_after = 0.0
        """Loop time before which parameters are not checked again."""
        self._checked = 0
        """Number of chunks found finite in the present pass over the model, which takes several calls."""
        self._trusted_until = 0.0
        """Loop time before which a loss that is not finite is ignored."""
        self._gains = (0, 1.0, 1.0)
        """Number of the present period of `GAIN_STEPS` steps, the highest gain in it, and that in the period before."""

    def attach(
        self, tensors: tuple[TensorSpec, ...], *, staged: bool = False, may_grow: bool = True
    ) -> tuple[ModelBuffer, bool]:
        """Return the model buffer for a trainer's model, and whether it holds the parameters of an earlier trainer.

        staged: parameters are copied to and from the model buffer, instead of being kept there.
        may_grow: accept a model with further parameters, as after the script has unfrozen some.

        Raises `SchemaMismatchError` when a restarted script has another model than before.
        """
        layout = Layout.build(tensors, self._chunk_bytes)
        kind: type[ModelBuffer] = StagedModelBuffer if staged else SharedModelBuffer
        if self.model_buffer is not None and self.has_model:
            if (
                may_grow
                and layout.schema != self.model_buffer.layout.schema
                and layout.extends(self.model_buffer.layout)
            ):
                return self._grow(kind.create(layout)), False
            if layout.schema != self.model_buffer.layout.schema:
                ours = [placement.spec for placement in self.model_buffer.layout.placements]
                raise SchemaMismatchError(
                    f"the restarted script has another model than before: {describe_difference(tensors, ours)}; to "
                    "train the new model, start this node again"
                )
            if not isinstance(self.model_buffer, kind):  # the script has moved its model between CPU and GPU
                before, self.model_buffer = self.model_buffer, kind.create(layout)
                self.model_buffer.copy_model_and_counters(before)
                before.close()
            return self.model_buffer, True
        self._retire()
        self.model_buffer = kind.create(layout)
        return self.model_buffer, False

    def _grow(self, model_buffer: ModelBuffer) -> ModelBuffer:
        """Switch to a larger model buffer, for additional trainable parameters.

        The trainer writes its initial values, then `finish_growing` copies the others from the earlier model buffer.
        """
        assert self.model_buffer is not None, "a model that grows was there before"
        self.model_buffer.recover()
        model_buffer.header.copy_from(self.model_buffer.header)
        self.earlier_model_buffer, self.model_buffer, self.has_model = self.model_buffer, model_buffer, False
        self.initial_digests = None
        return model_buffer

    def finish_growing(self) -> None:
        """Copy the model of the earlier model buffer, with all exchanges up to now, into the larger one."""
        assert self.model_buffer is not None, "`attach` created the model buffer"
        assert self.earlier_model_buffer is not None, "`attach` kept the earlier model buffer"
        self.model_buffer.copy_common_tensors(self.earlier_model_buffer)
        self.earlier_model_buffer.close()
        self.earlier_model_buffer, self.has_model = None, True

    def progress(self) -> tuple[int, int]:
        """Return the steps and samples since this daemon started; neither grows while the node is poisoned."""
        if self._progress_when_poisoned is not None:
            return self._progress_when_poisoned
        if self.model_buffer is None:
            return self._base
        header = self.model_buffer.header
        return self._base[0] + header.step, self._base[1] + header.samples

    def extra_samples(self) -> int:
        """Return how many of the samples in `progress` do not count toward the run's target (`core.gain`)."""
        return self._base_extra + (0 if self.model_buffer is None else self.model_buffer.header.extra_samples)

    @property
    def batch(self) -> int:
        """Samples in the script's usual step, or else rows of the model's input; 0 if neither is known."""
        if self.model_buffer is None:
            return 0
        size = self.model_buffer.header.own_step_size
        return size.batch or size.rows

    def read_progress(self, now: float) -> News:
        """Return the steps that the trainer has published since the last call, and check its loss."""
        if self.model_buffer is None:
            return News(0, ())
        header = self.model_buffer.header
        step = header.step
        steps = max(0, step - self._seen_step)
        # The header holds the times of the last steps only, each in the place of an older one.
        ring = range(step - min(steps, STEP_SECONDS_ENTRIES) + 1, step + 1)
        seconds = tuple(float(header.step_seconds[index % STEP_SECONDS_ENTRIES]) for index in ring)
        self._seen_step = step
        if steps:  # the header still has the position that the script saw in these steps
            self.rates.note(header.weighted_samples or header.global_samples, header.learning_rate, now)
        self._check_loss(now)
        return News(steps, seconds)

    def _check_loss(self, now: float) -> None:
        """While the loss is not finite, check the parameters, a few chunks in each call.

        The node is poisoned only if the parameters are not finite either.
        """
        model_buffer = self.model_buffer
        if self.poison or model_buffer is None or now < self._trusted_until:
            return
        if not model_buffer.header.non_finite:
            self.loss_non_finite_since = 0
            return
        if not self.loss_non_finite_since:
            self.loss_non_finite_since, self._checked, self._check_after = max(1, model_buffer.header.step), 0, 0.0
        if now < self._check_after:
            return
        chunks = range(self._checked, min(self._checked + CHUNKS_PER_CHECK, len(model_buffer.layout.chunks)))
        if not self._finite(model_buffer, chunks):
            self._checked = 0
            self.mark_poisoned(
                f"the loss and parameters have been NaN or infinite since step {self.loss_non_finite_since}"
            )
        elif chunks.stop < len(model_buffer.layout.chunks):
            self._checked = chunks.stop
        else:
            self._checked, self._check_after = 0, now + DOUBT_CHECK_S

    def note_gain(self, gain: float) -> None:
        """Record the run's present gain, for `diverged_gain`."""
        period, (noted, highest, before) = self.progress()[0] // GAIN_STEPS, self._gains
        self._gains = (period, max(highest, gain), before) if period == noted else (period, gain, highest)

    def mark_poisoned(self, why: str) -> None:
        """Record why this node's parameters must not be sent to others."""
        if not self.poison:
            self._progress_when_poisoned = self.progress()
            self.poison, self.loss_non_finite_since = why, 0
            self.diverged_gain = max(self._gains[1:])

    def check_recovery(self, now: float) -> bool:
        """Check part of a poisoned node's parameters; return True, and end the poisoning, once all are finite again."""
        model_buffer = self.model_buffer
        if not self.poison or model_buffer is None or now < self._check_after:
            return False
        chunks = range(self._checked, min(self._checked + CHUNKS_PER_CHECK, len(model_buffer.layout.chunks)))
        for chunk in chunks:
            model_buffer.drop_rounding_error(chunk)
        if model_buffer.header.non_finite or not (
            model_buffer.has_published_load() and self._finite(model_buffer, chunks)
        ):
            self._checked, self._check_after = 0, now + RECOVERY_CHECK_S
            return False
        self._checked = chunks.stop
        if self._checked < len(model_buffer.layout.chunks):
            return False  # the next calls check the rest: this must not block the event loop for long
        self._end_poisoning(now)
        return True

    async def recovers(self) -> bool:
        """Like `check_recovery`, but check all parameters, and ignore the loss, which may be that of earlier ones."""
        model_buffer = self.model_buffer
        if not self.poison or model_buffer is None:
            return False
        for chunk in range(len(model_buffer.layout.chunks)):
            model_buffer.drop_rounding_error(chunk)
            await asyncio.sleep(0)  # let other tasks run
        if not await self.is_finite() or model_buffer is not self.model_buffer or not self.poison:
            return False
        self._end_poisoning(asyncio.get_running_loop().time())
        return True

    def _end_poisoning(self, now: float) -> None:
        self._checked, self.poison, self._progress_when_poisoned = 0, "", None
        self._trusted_until = now + LATE_LOSS_S

    async def is_finite(self) -> bool:
        """Return whether all parameters are finite; checks them in parts, so as not to block the event loop."""
        model_buffer = self.model_buffer
        chunks = 0 if model_buffer is None else len(model_buffer.layout.chunks)
        for start in range(0, chunks, CHUNKS_PER_CHECK):
            if model_buffer is None or model_buffer is not self.model_buffer:
                return True  # the model buffer was replaced meanwhile
            if not self._finite(model_buffer, range(start, min(start + CHUNKS_PER_CHECK, chunks))):
                return False
            await asyncio.sleep(0)  # let other tasks run
        return True

    @staticmethod
    def _finite(model_buffer: ModelBuffer, chunks: range) -> bool:
        """Return whether all values of these chunks are finite."""
        scratch = np.empty(max(stop - start for start, stop in model_buffer.layout.chunks), np.float32)
        return all(np.isfinite(model_buffer.read_view(chunk, scratch)).all() for chunk in chunks)

    def command(self, command: Command) -> None:
        """Order the trainer to continue or to stop; it checks at each step."""
        if self.model_buffer is not None:
            self.model_buffer.header.command = command

    def leave(self, exit_code: int) -> None:
        """Notify the script that this node leaves the run, and set the exit code for both."""
        if self.model_buffer is not None:
            self.model_buffer.header.exit_code = exit_code
            self.model_buffer.header.leaving = 1

    def release_step(self, step: int) -> None:
        """Resume the trainer, which waits after `step`. `TrainerLink.wake` makes it notice."""
        if self.model_buffer is not None:
            self.model_buffer.header.released_step = step

    @property
    def waiting_step(self) -> int:
        """The step after which the trainer waits for the daemon; 0: it does not wait."""
        header = None if self.model_buffer is None else self.model_buffer.header
        return header.step if header is not None and header.released_step < header.step else 0

    def publish(self, steps: int, samples: int, target_samples: int, dataset_size: int) -> None:
        """Show the trainer the run's counters, its target in samples (0: none), and the samples of one epoch (0: not
        known).
        """
        if self.model_buffer is not None:
            self.model_buffer.header.dataset_size = dataset_size
            self.model_buffer.header.target_samples = target_samples
            self.model_buffer.header.global_steps = steps
            self.model_buffer.header.global_samples = samples

    def place(self, name: str, training: Iterable[str]) -> None:
        """Show the trainer its rank among the nodes that train, which determines its share of the data."""
        names = sorted({*training, name})
        self.nodes = len(names)
        if self.model_buffer is not None:
            write_place(self.model_buffer.header, DataParallelRank(names.index(name), len(names)))

    def script_ended(self) -> None:
        """Repair the model buffer after the trainer has ended.

        If the trainer copied its parameters to the model buffer (`staged`), the steps that it had not published yet are
        trained again.
        """
        if self.earlier_model_buffer is not None and self.model_buffer is not None:
            # The trainer ended before `finish_growing`, so only the earlier model buffer has the model.
            self.model_buffer.close()
            self.model_buffer, self.earlier_model_buffer, self.has_model = self.earlier_model_buffer, None, True
        if self.model_buffer is not None:
            self.model_buffer.recover()
            header = self.model_buffer.header
            header.loading = header.jumped_step = 0
            header.loaded_step = min(header.loaded_step, header.step)
            self._seen_step = header.step

    def discard(self) -> None:
        """Drop a poisoned model buffer after its trainer has ended: the next trainer starts from a peer's model."""
        self._retire()
        self.poison = ""

    def close(self) -> None:
        """Release the model's memory, as this node has left the training."""
        self._retire()
        if self.result is not None:
            self.result.close()
            self.result = None

    def check_setup(self, theirs: Setup) -> None:
        """Raise `SchemaMismatchError` if a peer has set up this training in another way."""
        if self.compares_setup and (found := differences(self.setup, theirs)):
            self.setup_difference = printable("; ".join(found))
            raise SchemaMismatchError(f"another node has other settings for this training: {self.setup_difference}")

    def _retire(self) -> None:
        """Close the model buffer, but keep its counters."""
        self._base, self._base_extra, self._progress_when_poisoned = self.progress(), self.extra_samples(), None
        self._seen_step = self.loss_non_finite_since = 0
        self.has_model = False
        if self.model_buffer is not None:
            self.model_buffer.close()
            self.model_buffer = None


def tensor_groups(training: TrainerView, *, keeps_own: bool) -> dict[str, str]:
    """Return, as fields of a log line, which tensors are averaged, which each node keeps, and which must be equal.

    Empty groups are left out. `keeps_own` says whether the nodes of this run keep their own buffers, instead of
    averaging them.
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
