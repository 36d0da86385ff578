"""Define what all nodes know about a run: how long it trains, when it began, and how it finished.

Each node keeps the larger of what it knows and what it hears (`merge`). This is commutative, associative and
idempotent, so gossip in any order leads to the same state, as for the counters of `core.run.progress`.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, replace

from adpsgd_node.core.assignment.order_seed import NO_SEED, OPEN_SEED
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.loop.way import Cause
from adpsgd_node.core.reference import StepSize
from adpsgd_node.core.run.best import Best, Choice, best_of
from adpsgd_node.core.run.epoch_spans import EpochSpan, longest_of
from adpsgd_node.core.run.progress import Totals

MAX_SAMPLES = (1 << 63) - 1
"""Largest target and largest data set. Larger numbers count as this one."""
SHORTFALL_PART = 0.02
SHORTFALL_EPOCHS = 0.5
"""A run has reached its target if it lacks at most this part of the target, and at most this part of an epoch. Scripts
that train all their epochs may still count fewer samples, for example if they drop each epoch's last batch."""


class Buffers(enum.IntEnum):
    """How the model's float buffers are combined. If nodes differ, the larger value applies."""

    AVERAGED = 0
    """All buffers are averaged. A stored run without a value is read as this one."""
    OWN = 1
    """Running statistics are averaged, and each node keeps its own of all others."""


@dataclass(frozen=True, slots=True, order=True)
class Target:
    """How many samples all nodes together train. Of two targets the one set later applies, then the larger one.

    The samples are weighted by the gain, unless `RunState.real_target` is set.
    """

    revision: int = 0
    """Increases with each change."""
    samples: int = 0
    """0: nobody has set a target, whatever the revision, and the run ends when its scripts do."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AskedTarget:
    """How long a node's own options ask the run to train: in samples, in epochs, in steps, or not at all."""

    samples: int | None = None
    epochs: float | None = None
    steps: int | None = None

    def samples_of(self, dataset_size: int, samples_of_steps: int = 0) -> int | None:
        """Return this in samples; None if the options do not say, or if the number that they need is not known (0).

        dataset_size: samples in an epoch. samples_of_steps: samples in `steps` steps of the script.
        """
        if self.samples is not None:
            return self.samples
        if self.steps is not None:
            return samples_of_steps or None
        if self.epochs is None or not dataset_size:
            return None
        return min(MAX_SAMPLES, math.ceil(min(self.epochs, MAX_SAMPLES) * dataset_size))


@dataclass(frozen=True, slots=True, order=True)
class Finish:
    """Says that the models of a run agreed and were written."""

    revision: int
    """Revision of the run's target at that time. A later one means that there is more to train."""
    samples: int
    steps: int
    node: str
    """The node that says so. Its output folder has the model."""
    digest: str
    """SHA-256 of that node's model file, or of the index of its files, in hexadecimal. The other nodes' models are
    equal within the tolerance."""
    extra: int = 0
    """The part of `samples` that the gain has not counted as progress."""


@dataclass(frozen=True, slots=True, order=True)
class LostProgress:
    """Steps and samples that were counted but lost, as the run continued from a checkpoint older than the last step."""

    revision: int = 0
    samples: int = 0
    steps: int = 0
    extra: int = 0


@dataclass(frozen=True, slots=True, order=True)
class NewestCheckpoint:
    """The checkpoint with the most training that any node has. Training after it is lost if all nodes end."""

    samples: int = 0
    """Samples of the run that it contains; 0: there is no checkpoint yet."""
    steps: int = 0
    node: str = ""
    """The node whose output folder has the checkpoint."""


REMEMBERED_CALLS = 48
"""Latest calls of a `ReduceLROnPlateau` of which the run knows whether they have cut the learning rate."""


@dataclass(frozen=True, slots=True, order=True)
class Plateau:
    """The state of the scripts' `ReduceLROnPlateau`. Of two states, the one with more cuts applies, then the later one.

    Cuts come first because a node cannot undo its cut.
    """

    cuts: int = 0
    """How often the scheduler has lowered the learning rate."""
    calls: int = 0
    """Calls of the scheduler's `step` on one machine."""
    bad: int = 0
    """Calls in a row whose metric was no better than `best`."""
    cooldown: int = 0
    """Calls that are still to be ignored after a cut."""
    best: float = 0.0
    rate: float = 0.0
    """The learning rate of the first parameter group after the last call."""
    recent_cuts: int = 0
    """Bit k says whether call number `calls - k` has made a cut."""

    def cuts_after(self, calls: int) -> int:
        """Return how many of the cuts are known to come after so many calls."""
        later_calls = min(max(self.calls - calls, 0), REMEMBERED_CALLS)
        return (self.recent_cuts % (1 << later_calls)).bit_count()

    def with_call(self, calls: int, *, has_cut: bool) -> Plateau:
        """Return the state with the count and the history of cuts after call number `calls`."""
        new_calls = min(max(calls - self.calls, 0), REMEMBERED_CALLS)
        recent_cuts = (self.recent_cuts << new_calls) % (1 << REMEMBERED_CALLS)
        if has_cut:
            return replace(self, calls=calls, cuts=self.cuts + 1, recent_cuts=recent_cuts | 1)
        return replace(self, calls=calls, recent_cuts=recent_cuts)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunState:
    """What is known about a run in addition to its counters."""

    generation: int = 0
    """Increases when the run is started over on purpose. Everything from an earlier generation is ignored."""
    begun_ms: int = 0
    """Wall-clock time when the run's first parameters were chosen, in milliseconds; 0: not known."""
    target: Target = Target()
    dataset_size: int = 0
    """Samples of one epoch, as the first script reported it; 0: not known."""
    finish: Finish | None = None
    """The latest one; None: the run has not finished yet."""
    lost: LostProgress = LostProgress()
    newest_checkpoint: NewestCheckpoint = NewestCheckpoint()
    buffers: Buffers = Buffers.AVERAGED
    order_seed: int = NO_SEED
    """The seed of the order of the samples, as `core.assignment.order_seed` encodes it."""
    choice: Choice | None = None
    """The evaluation whose model all nodes end with, or ended with the last time; None: none was chosen yet."""
    best: tuple[Best, ...] = ()
    """The best evaluations, as returned by `best_of`."""
    earlier_target: int = 0
    """The largest target that was replaced. After an early end, options that name this target ask for no more
    training."""
    best_since: int = 0
    """Samples trained when the run last finished and was then continued. Evaluations up to there no longer count."""
    target_steps: int = 0
    """The largest `--steps` that is known to ask for no more than `settled`. It lets a node decide that a finished run
    has nothing more to train, before its script has shown the samples of a step."""
    adascale: Mode = Mode.OFF
    """Whether the run uses the gain. The node that starts the run decides."""
    divide: Mode = Mode.OFF
    """Whether the nodes divide the script's steps; decided likewise."""
    real_target: bool = False
    """Whether `--samples` has set a target. That option counts real samples, so the gain only raises the rate."""
    plateau: Plateau | None = None
    """None if the script has no `ReduceLROnPlateau`, or has not called it yet."""
    expects_reference: bool = False
    """Whether the run gets a `reference_batch`. The node that starts the run sets this. A stored run without the field
    has trained without a reference, and goes on so."""
    reference_batch: int = 0
    """Samples in an optimizer step of the node that began the run, with gradient accumulation and over all its ranks.
    0: not known, as in a stored run without the field. `core.reference` says what follows from it."""
    reference_rate: float = 0.0
    """That node's base learning rate, which shows whether another script has scaled its own; 0: not known."""
    reference_epoch_steps: int = 0
    """That node's steps in an epoch; 0: not known."""
    reference_steps: int = 0
    """The length of that node's script, if the script gives it in steps; otherwise 0."""
    reference_rows: int = 0
    """Rows of the model's input in a step of that node, if its script chooses its batches itself; otherwise 0."""
    had: tuple[EpochSpan, ...] = ()
    """Epochs that the scripts of some nodes have had, as returned by `longest_of`."""
    backward_only: Cause = Cause.NONE
    """Why the nodes share only the backward passes of the script, if they do."""

    @property
    def finished(self) -> bool:
        """Whether nothing is left to train."""
        return self.finish is not None and self.finish.revision >= self.target.revision

    @property
    def reference(self) -> StepSize:
        """What the script of the node that began the run has shown of its steps."""
        batch, rate, epoch_steps = self.reference_batch, self.reference_rate, self.reference_epoch_steps
        return StepSize(batch, rate, epoch_steps, self.reference_steps, self.reference_rows)

    def merge(self, other: RunState) -> RunState:
        """Return what is known after hearing `other`: of each part the later or larger value, but the earlier start.

        If one of the two is from a later generation, only that one counts, as the run was started over.
        """
        if self == other:  # as in almost every packet
            return self
        if self.generation != other.generation:
            return max(self, other, key=lambda state: state.generation)
        finishes = [finish for finish in (self.finish, other.finish) if finish is not None]
        since = max(self.best_since, other.best_since)
        choices = [choice for choice in (self.choice, other.choice) if choice is not None]
        begun = [at for at in (self.begun_ms, other.begun_ms) if at]
        reference = max(self.reference, other.reference)
        return RunState(
            generation=self.generation,
            begun_ms=min(begun, default=0),
            target=max(self.target, other.target),
            earlier_target=max(
                self.earlier_target,
                other.earlier_target,
                0
                if self.target == other.target
                else min(self.target, other.target).samples,  # the target that the other one replaced
            ),
            dataset_size=max(self.dataset_size, other.dataset_size),
            finish=max(finishes, default=None),
            lost=max(self.lost, other.lost),
            newest_checkpoint=max(self.newest_checkpoint, other.newest_checkpoint),
            buffers=max(self.buffers, other.buffers),
            order_seed=max(self.order_seed, other.order_seed),
            best=best_of(self.best, other.best, since=since),
            best_since=since,
            choice=max(choices, default=None),
            target_steps=max(self.target_steps, other.target_steps),
            adascale=max(self.adascale, other.adascale),
            divide=max(self.divide, other.divide),
            real_target=self.real_target or other.real_target,
            plateau=max(filter(None, (self.plateau, other.plateau)), default=None),
            expects_reference=self.expects_reference or other.expects_reference,
            reference_batch=reference.batch,
            reference_rate=reference.rate,
            reference_epoch_steps=reference.epoch_steps,
            reference_steps=reference.steps,
            reference_rows=reference.rows,
            had=longest_of(self.had, other.had),
            backward_only=max(self.backward_only, other.backward_only),
        )

    def has_more_to_train(self, wanted: int | None) -> bool:
        """Return whether a node that wants `wanted` samples of the run (None: it does not say) has more to train."""
        return not self.finished or (wanted is not None and wanted > self.settled)

    @property
    def settled(self) -> int:
        """Samples up to which a finished run has nothing more to train: it trained them, or was ended before."""
        return max(self.earlier_target, self.target.samples, self.finished_at)

    @property
    def finished_at(self) -> int:
        """The run's samples at its latest finish, in the unit of its target; 0 if it has never finished."""
        finish = self.finish
        return 0 if finish is None else self.toward_target(Totals(finish.steps, finish.samples, finish.extra))

    def toward_target(self, totals: Totals) -> int:
        """Return the run's samples in the unit of its target."""
        return totals.samples if self.real_target else totals.weighted

    @property
    def settled_steps(self) -> int:
        """Like `settled`, but in optimizer steps."""
        steps = 0 if self.finish is None else self.finish.steps
        if self.divide is not Mode.OFF:  # several divided steps make one of the script's
            steps = min(steps, -(-self.finished_at // (self.reference_batch or 1)))
        return max(self.target_steps, steps)

    def with_target(self, samples: int, *, real: bool = False) -> RunState:
        """Return the state with a new target, which replaces all known ones. real: see `real_target`."""
        since = self.finish.samples if self.finished and self.finish is not None else self.best_since
        return replace(
            self,
            target=Target(self.target.revision + 1, samples),
            earlier_target=max(self.earlier_target, self.target.samples),
            best=best_of(self.best, since=since),
            best_since=since,
            real_target=self.real_target or real,
        )

    def with_lost(self, samples: int, steps: int, extra: int = 0) -> RunState:
        """Return the state in which so many counted samples and steps are known to be lost."""
        if (samples, steps, extra) == (self.lost.samples, self.lost.steps, self.lost.extra):
            return self
        return replace(self, lost=LostProgress(self.lost.revision + 1, samples, steps, extra))

    @property
    def known(self) -> bool:
        """Whether the run had begun before, as far as this state tells."""
        return bool(self.begun_ms or self.finish is not None or self.newest_checkpoint.samples)

    def started(self, now_ms: int, *, fresh: bool = False, adascale: bool = False, divide: bool = False) -> RunState:
        """Return the state for a node that starts the run, or continues it from a checkpoint.

        fresh: the parameters are those of its own script, and nobody has trained the run before. Each node then keeps
        its own buffers (`Buffers.OWN`), the script's seed decides the order of the samples, and its batch is the
        reference. A run that continues keeps its rules.
        adascale, divide: whether a fresh run uses the gain, and divides.
        """
        state = replace(self, begun_ms=self.begun_ms or now_ms)
        if fresh and not self.known:
            state = replace(state, buffers=Buffers.OWN, order_seed=max(self.order_seed, OPEN_SEED))
            state = replace(state, adascale=max(self.adascale, Mode.ON if adascale else Mode.OFF))
            state = replace(state, divide=max(self.divide, Mode.ON if adascale and divide else Mode.OFF))
            state = replace(state, expects_reference=True)
        # A stored model without a record counts as a finish at revision 0, which must not end a run that trains.
        return state if self.target.revision or self.finished else state.with_target(0)


NOTHING_KNOWN = RunState()
NOTHING_KEPT = NewestCheckpoint()


def falls_short(samples: float, target: int, dataset_size: int) -> bool:
    """Return whether a run that ends after so many samples has not reached its target. dataset_size: 0 if unknown."""
    return samples < target - min(SHORTFALL_PART * target, SHORTFALL_EPOCHS * dataset_size or math.inf)


class Run:
    """The run as one node knows it, and what the node's own options and script say about it.

    The options apply once, when the node has joined and heard what others know. They set the target if the run has
    none, and raise it if the run is finished or `left_open`. If they are `retyped`, they replace the target, unless
    they ask for less than the run has trained. Otherwise the run's target stays.
    """

    def __init__(self, state: RunState = NOTHING_KNOWN, asked: AskedTarget | None = None) -> None:
        self.state = state
        self.asked = asked or AskedTarget()
        self.dataset_size = 0
        """Samples of one epoch for this node's script; 0: it has not said. The run's value may differ."""
        self.script_target = 0
        """Samples that this node's script would train on one machine; 0: it has not said. They apply to this node
        while the run has no target, so that the options of a node that joins later still set one. With `--steps`,
        they are the samples of that many steps instead, and count as an option."""
        self.script_steps = 0
        """The steps in `script_target` if that length was given in steps; otherwise 0."""
        self.is_founder = False
        """Whether this node has started the run from its script's own parameters."""
        self.seedless_since_ms = math.inf
        """Wall-clock time at which this node has started, if it has no seeds, as the node that invites the others."""
        self.begun_at = 0
        """The samples of the script's own checkpoint, if this node has let the run begin there; otherwise 0."""
        self.follows_script = False
        """Whether this node's script has resumed from a checkpoint of this run while no other node trained."""
        self.extra_samples: bool | None = None
        """What this node's option `--extra-samples` says; None: nothing."""
        self.mostly_embeddings = False
        """Whether this node's script trains mostly large embedding tables."""
        self.left_open = False
        """Whether this node's last start ended because the scripts had exited before the run's target."""
        self.asked_before: AskedTarget | None = None
        """What the options of this node's previous start asked for. None if that is not known, as at its first start in
        this run, or if the present options have been applied."""
        self.replaced: int | None = None
        """The target that `retyped` options have replaced; None if they have not."""
        self._heard = self._joined = False
        self.decided = False
        """Whether this node's options have set the target, or came too late to do so."""

    @property
    def wanted(self) -> int | None:
        """How many samples this node's options ask for; None: they do not say, or this is not known yet."""
        return self.asked.samples_of(self.state.dataset_size or self.dataset_size, self.script_target)

    @property
    def retyped(self) -> bool:
        """Whether the user has typed another target than at this node's previous start, which is yet to be applied."""
        return self.asked_before is not None and self.asked not in (self.asked_before, AskedTarget())

    @property
    def has_more_to_train(self) -> bool:
        """Whether the run is not finished, or this node's options may ask for more."""
        wanted = self.wanted
        return self.awaits_script or self.state.has_more_to_train(wanted) or self._undoes_early_end(wanted or 0)

    def _undoes_early_end(self, wanted: int) -> bool:
        """Return whether `retyped` options ask a finished run for more than it has trained."""
        state = self.state
        is_more = falls_short(state.finished_at, wanted, state.dataset_size)
        return self.retyped and is_more and wanted != state.target.samples

    @property
    def awaits_script(self) -> bool:
        """Whether this node's options ask for epochs or steps, and the script has yet to show their samples."""
        state, steps = self.state, self.asked.steps
        if steps is not None and state.finish is not None and state.finished and steps <= state.settled_steps:
            samples = steps * state.finish.samples // max(1, state.finish.steps)  # by the mean size of a step
            if state.earlier_target <= state.target.samples or not self._undoes_early_end(samples):
                return False
        return self.asked != AskedTarget() and self.wanted is None

    @property
    def target_samples(self) -> int:
        """Total samples of all nodes at which this node stops; 0: no target."""
        if (self.state.finished or self.retyped) and self.asked.steps is not None and self.awaits_script:
            return 0  # the old target would stop the script before the step that shows the samples of the new one
        return self.state.target.samples or self.wanted or self.script_target

    @property
    def max_extra(self) -> float:
        """How many samples the run may train beyond its target, where the gain is below the number of nodes.

        A script that trains at most one epoch shows each sample once, and a second look overfits large embeddings. So
        such a model has only the unseen samples to spare. Other models need the repeats to reach one machine's loss.
        """
        if self.state.real_target or self.extra_samples is False:
            return 0
        target, size = self.target_samples, self.state.dataset_size
        # A target that comes from steps rounds the epoch up to whole batches.
        is_one_pass = size and 0 < target <= size + self.state.reference_batch
        return max(0, size - target) if is_one_pass and self.mostly_embeddings and not self.extra_samples else math.inf

    @property
    def keeps_own(self) -> bool:
        """Whether each node of the run keeps its own buffers, except running statistics."""
        return self.state.buffers is Buffers.OWN

    def hear(self, state: RunState) -> bool:
        """Merge what another node knows; return whether anything was new."""
        before, self.state = self.state, self.state.merge(state)
        self._heard = True
        if self.state.generation != before.generation:  # the run starts over
            self.decided, self.asked_before = False, None
        self._decide()
        return self.state != before

    def note(self, state: RunState) -> None:
        """Merge what this node has found out itself."""
        self.state = self.state.merge(state)

    def join(self) -> None:
        """Record that this node has joined. Until another node has called it, it cannot know the run's state."""
        self._joined = True
        if self._heard:
            self._decide()

    def measure(self, dataset_size: int) -> None:
        """Record the number of samples in an epoch of this node's script; 0: it does not say."""
        self.dataset_size = min(dataset_size, MAX_SAMPLES) or self.dataset_size
        if self._heard:
            self._decide()

    def suggest(self, samples: int) -> None:
        """Record the `script_target` of this node's script; 0: it does not say, or has withdrawn it."""
        if (samples := min(samples, MAX_SAMPLES)) != self.script_target:
            self.script_target = samples
            if self._heard:
                self._decide()

    def propose_reference(self, own: StepSize) -> None:
        """Make the script's size the run's reference if this node has begun the run. A known value stays.

        If the machines start together, the script that loads fastest begins the run, although the user has chosen the
        rate for the machine that invites. So a node without seeds that was waiting for the run's start also proposes
        its size. The larger batch applies, as that errs toward a lower rate.
        """
        state, known = self.state, self.state.reference
        was_waiting = state.begun_ms >= self.seedless_since_ms
        if not ((self.is_founder or was_waiting) and state.expects_reference):  # a stored run may have no reference
            return
        if own.batch != known.batch and not self.is_founder:
            if own.batch < known.batch:
                return
            known = StepSize()
        first = known if known.batch else own
        self.state = replace(
            state,
            reference_batch=first.batch,
            reference_rate=first.rate,
            reference_epoch_steps=first.epoch_steps,
            reference_steps=known.steps or own.steps,
            reference_rows=known.rows or own.rows,
        )

    def begin(self) -> None:
        """Apply the options, as the node has asked all others and is about to train.

        `--epochs` and `--steps` apply later if the script has yet to show their samples.
        """
        self._joined = self._heard = True
        self._decide()
        self.decided = self.decided or not self.awaits_script

    def retarget(self, totals: Totals, slack: float = 0.0) -> None:
        """Apply `retyped` options that ask for no more than the run's target, unless the run has trained more.

        Call this once the node trains, as only then are the run's `totals` known. slack: samples by which the run may
        be beyond the new target, as nodes never stop exactly.
        """
        if not self.retyped or (wanted := self.wanted) is None:
            return
        trained = totals.samples if self.asked.samples is not None else self.state.toward_target(totals)
        if not self.state.finished and wanted + slack >= trained:
            self.state = self._with_retyped(self.state, wanted)
        self.asked_before = None

    def _with_retyped(self, state: RunState, wanted: int) -> RunState:
        """Return the state with the target of `retyped` options, and note that they are applied."""
        self.asked_before, real = None, self.asked.samples is not None
        if wanted == state.target.samples and real <= state.real_target:  # another node has set it already
            return state
        self.replaced = state.target.samples
        return state.with_target(wanted, real=real)

    def _decide(self) -> None:
        """Set the run's data-set size and target from this node's script and options, if the run needs them.

        It needs a target if it has none, or if it is finished or left open, and the options ask for more.
        """
        state = self.state
        if self._joined and not state.dataset_size:
            state = replace(state, dataset_size=self.dataset_size)
        wanted = self.asked.samples_of(state.dataset_size, self.script_target)
        # A larger target cannot wait for `retarget`: if the old one is reached, the script would be told to stop.
        if self.retyped and wanted is not None:
            raises = (
                self._undoes_early_end(wanted) if state.finished else self._joined and wanted > state.target.samples
            )
            if raises:
                state = self._with_retyped(state, wanted)
        if not self.decided and (state.finished or self._joined):
            has_none = not state.target.samples and not state.finished
            may_raise = state.finished or self.left_open
            if wanted is not None and (has_none or (may_raise and wanted > state.settled)):
                state = state.with_target(wanted, real=self.asked.samples is not None)
            self.decided = bool(state.target.samples) and not state.finished and not (may_raise and wanted is None)
        if self.asked.steps is not None and wanted is not None and wanted <= state.settled:
            state = replace(state, target_steps=max(state.target_steps, self.asked.steps))
        self.state = state
