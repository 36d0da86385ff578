"""Record the rounds of a loop over steps, and let a restarted script leave those that its node has been through.

That loop is the script's outermost one, or in a script with epochs the loop over the batches of one pass:

    for step in range(steps):          `round_began`: store a mark, if one is due
        loss.backward()                `begin`: read the setup in the first round, or leave that round
        optimizer.step()               `step_ended`
        if step % 500 == 0:
            validate(), save(), log()

A *mark* has the plain data that the script has changed since the mark before (`resume/epochs`). One is due after a
validation or a save, at a checkpoint and at a stop. A restarted script leaves each round at its top, up to the latest
mark that the run has passed, and gets the data of the marks there. The loop's header still runs, so `enumerate`, `zip`
and progress bars are right; the training loader gives it copies. Dry steps take the script on from that mark.

Rounds that have changed more than plain data are replayed by dry steps, and so are all rounds before them.
"""

from __future__ import annotations

import ast
import contextlib
import enum
import inspect
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

from adpsgd_node.auto.loops.counts import counts_in
from adpsgd_node.auto.loops.loop_state import MISSING_STATE, LoopState, digest, why_not_caught
from adpsgd_node.auto.loops.script_state import LEAVABLE, NESTED, SCRIPT, RoundLeft
from adpsgd_node.auto.loops.stack import OpenLoop, Reading, Stack
from adpsgd_node.auto.pace.batch_cadence import BatchCadence, PassPlace
from adpsgd_node.auto.pace.plain_scheduler import PlainScheduler
from adpsgd_node.auto.pace.step_cadence import StepCadence
from adpsgd_node.core.loop.passes import Pass
from adpsgd_node.resume.epochs import setup
from adpsgd_node.resume.epochs.record import ReplayError
from adpsgd_node.resume.epochs.round_record import Mark, RoundRecord
from adpsgd_node.resume.epochs.setup import Finder, Reach, Setup, UnrepeatableError
from adpsgd_node.resume.script_memory import Destination
from adpsgd_node.source.syntax import SOURCES, called_name, is_at_header
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.random_numbers.randomness import own_seed, seed_all
from adpsgd_node.trainer.reporting.warning import inform

FREE_S, SHARE = 0.5, 0.005
"""Processor seconds that marks may take, and the part of the script's time beyond these. A mark at a checkpoint or a
stop is always stored."""
SPARE_FULLNESS = 0.5
"""The part of a record's room beyond which only those marks are stored."""


class _Stage(enum.Enum):
    ARMED = enum.auto()
    """The chain begins at the top of the next round."""
    REPLAYING = enum.auto()
    """The script makes dry steps up to the last mark that has an obstacle."""
    LEAVING = enum.auto()
    RECORDING = enum.auto()


@dataclass(eq=False, kw_only=True)
class _Chain:
    """One run of the loop."""

    key: str
    node: ast.For | ast.While
    name: str
    reach: Reach
    is_outermost: bool
    may_fetch_in_header: bool
    stage: _Stage = _Stage.ARMED
    round: int = 0
    first_batch: int = 0
    """The batches that the script had fetched when the chain began."""
    marked: int = 0
    """The round of the latest mark."""
    setup: Setup | None = None
    """The setup at that mark; None if it could not be read."""
    obstacle: str = ""
    """Why that was so."""
    ahead: list[Mark] = field(default_factory=list)
    """The marks whose data the script is yet to get."""
    has_left: bool = False

    @property
    def has_header(self) -> bool:
        """Whether the loop takes an item in each round, so that each round must be left in turn."""
        return isinstance(self.node, ast.For)


class RoundLeaving:
    """Records and leaves the rounds of one script. Its `PlainDriver` reports the loop's events."""

    def __init__(
        self, loop: Loop, scheduler: PlainScheduler, cadence: BatchCadence | StepCadence, moved: Callable[[], None]
    ) -> None:
        """moved: is called once the script's position is that of a mark."""
        self._loop, self._scheduler, self._cadence, self._moved = loop, scheduler, cadence, moved
        self._position = scheduler.position
        self._batches = cadence if isinstance(cadence, BatchCadence) else None
        self._state = LoopState(loop)
        folder, ranks = Path(loop.host.script_folder), loop.rank
        self._record = RoundRecord(folder, ranks.index)
        self._of_other_ranks = [RoundRecord(folder, rank) for rank in range(1, 0 if ranks.index else ranks.count)]
        self._chain: _Chain | None = None
        self._is_over_steps: bool | None = None
        self._has_had_outermost = False
        self._steps_in_round = 0
        self._place: PassPlace | None = None
        """Where the script was in its pass at the end of its last step."""
        self._events, self._request = 0, loop.host.header.save_state
        """The validations and saves, and the daemon's requests for a checkpoint, up to the latest mark."""
        self._began_s, self._spent_s = time.monotonic(), 0.0

    # The loop's events

    def is_over_steps(self, reading: Reading) -> bool:
        """Return whether the script's outermost loop is that over steps, so that it has no epochs to leave."""
        if self._is_over_steps is None:
            stack = Stack()
            self._is_over_steps = bool(stack.loops) and _loop_over_steps(stack, reading) is stack.loops[0]
        return self._is_over_steps

    def begin(self, this: Pass | None, reading: Reading, *, at_join: bool) -> None:
        """Find the loop, at the first batch of a pass or the first step without a loader. May raise `RoundLeft`."""
        loop = self._loop
        if self._has_had_outermost or loop.steps.detached:
            return
        self.loop_ended()
        # A script with short epochs has few steps to replay, and would spend much time here.
        if (loop.steps.made and not loop.ranks.on_all(self._has_room)) or not (stack := Stack()).loops:
            return
        running = _loop_over_steps(stack, reading)
        is_outermost = self._has_had_outermost = running is stack.loops[0]
        if running.running.scope.file not in SOURCES or not (running.key in LEAVABLE or running.key in NESTED):
            return
        if at_join and why_not_caught(stack, running):
            at_join = False  # the script goes through its first round
        loop.rates.begin(replays=True)
        try:
            reach = self._state.reach_of(running, follows_passes=True)
        except RecursionError:  # its source is nested too deeply
            return
        chain = self._chain = _Chain(
            key=running.key,
            node=running.node,
            name=self._name_of(stack, this, is_outermost=is_outermost, at_join=at_join),
            reach=reach,
            is_outermost=is_outermost,
            may_fetch_in_header=not _only_counts(running),
        )
        SCRIPT.recorded[running.key], self._steps_in_round = self, 0
        if at_join:
            self._plan(chain)

    def loop_ended(self) -> None:
        """Note that the loop has ended. Raises `ReplayError` if it was to have further rounds."""
        if (chain := self._chain) is None:
            return
        self._chain, self._loop.defers_stop = None, False
        SCRIPT.recorded.pop(chain.key, None)
        if chain.stage is _Stage.LEAVING:
            self._fail(chain, "its loop has had fewer rounds than before")

    def pass_ended(self) -> None:
        if self._chain is not None and not self._chain.is_outermost:
            self._loop.defers_stop = False

    def step_ended(self) -> None:
        self._steps_in_round += 1
        if self._steps_in_round > 1:  # the next round may be far off
            self._loop.defers_stop = False
        if (chain := self._chain) is None:
            return
        if self._batches is not None:
            self._place = self._batches.place()
        # The loop may be over a generator that trains, and that would do so in left rounds, too.
        if not chain.marked and is_at_header(chain.node, chain.reach.frame.f_lineno):
            self.loop_ended()

    def round_began(self) -> None:
        """Note the top of a round. Raises `RoundLeft` to leave that round, and `SystemExit` if the node leaves."""
        chain, loop = self._chain, self._loop
        assert chain is not None, "its loop is in `SCRIPT.recorded`"
        steps, self._steps_in_round = self._steps_in_round, 0
        if chain.stage is _Stage.ARMED:
            self._plan(chain)
            return
        chain.round += 1
        if chain.stage is _Stage.RECORDING and steps and not loop.steps.detached:
            self._mark_if_due(chain, steps)
        elif chain.stage is _Stage.LEAVING:
            if chain.round < chain.ahead[-1].round:
                raise RoundLeft
            self._restore(chain)
        elif chain.stage is _Stage.REPLAYING and chain.round == chain.marked:
            self._leave_or_record(chain)

    def caught(self) -> tuple[type[BaseException], ...]:
        """Return the exceptions that the loop is to pass to `handle`."""
        chain = self._chain
        if chain is None or not chain.has_left:
            return ()
        is_unproven = chain.stage is _Stage.LEAVING or not self._loop.steps.made
        return (RoundLeft, *MISSING_STATE) if is_unproven else ()

    def handle(self, error: BaseException | None) -> None:
        """Go on after a round that the script has left. For any other exception, raise `ReplayError`."""
        chain = self._chain
        assert chain is not None, "see `caught`"
        if not isinstance(error, RoundLeft):
            self._fail(chain, f"it has raised {type(error).__name__} without a replay")
        self._loop.host.between_batches()
        last = chain.ahead[-1]
        if chain.has_header and chain.round + 1 < last.round:
            return
        chain.round = last.round - 1
        if self._batches is not None:
            self._batches.end_leaving()
        if not chain.has_header:  # the loop's test needs the data
            self._apply(chain)

    # Recording

    def _mark_if_due(self, chain: _Chain, steps: int) -> None:
        """Store a mark if one is due, and obey a stop that has waited for it. steps: those of the round before."""
        loop, header = self._loop, self._loop.host.header
        is_alone = loop.rank.count == 1
        events = loop.validations.count + loop.memory.saves
        is_required = header.save_state > self._request or loop.is_leaving
        is_due = is_required or (events != self._events and self._has_room())
        if not is_alone:
            is_due = bool(loop.ranks.on_all(lambda: is_due))
        if is_due and not (self._batches is not None and self._place is None) and self._is_between_steps():
            self._events, self._request = events, header.save_state
            self._mark(chain)
        if loop.defers_stop and is_required:
            loop.defers_stop = False
            loop.data.between_batches()
        loop.defers_stop = is_alone and steps == 1 and chain.setup is not None and self._record.fullness < 1

    def _is_between_steps(self) -> bool:
        return not self._scheduler.accumulation.backwards

    def _has_room(self) -> bool:
        has_time = self._spent_s <= FREE_S + SHARE * (time.monotonic() - self._began_s)
        return has_time and self._record.fullness < SPARE_FULLNESS

    def _mark(self, chain: _Chain) -> None:
        if self._record.fullness >= 1:
            return
        mark = Mark(chain=chain.name, round=chain.round, follows=chain.marked, obstacle=chain.obstacle)
        mark.least_progress = self._least_progress()
        if (before := chain.setup) is not None:
            with self._reading(chain):
                mark.loop = {**self._state.save(before), **self._save_position(chain)}
                mark.changes = before.changes()
            mark.obstacle = chain.obstacle
        try:
            self._record.add(mark)
        except OSError:  # the node warns of a full disk, and rounds without a record are replayed
            self._record.fullness = 1
        chain.marked = chain.round
        self._read_setup(chain)

    def _least_progress(self) -> int:
        loop, place = self._loop, self._place
        samples = round(place.pass_began + place.in_pass / loop.steps.scale if place else self._position.samples)
        # A script may be a little ahead of the run, as news of other nodes comes late. But a step that is dry only
        # because the node leaves is yet to be trained.
        return samples if loop.is_leaving and loop.steps.is_dry else min(samples, loop.run().progress)

    def _save_position(self, chain: _Chain) -> dict[str, Any]:
        stored: dict[str, Any] = {"position": self._position.steps}
        if self._batches is not None and (place := self._place) is not None:
            if not chain.may_fetch_in_header and self._batches.fetched != place.batches:
                raise UnrepeatableError("it fetches the batches of a round in the round before")
            if chain.may_fetch_in_header and self._loop.passes.shape is None and self._loop.passes.trained > 1:
                raise UnrepeatableError("its loop reads a stream several times")
            stored["place"] = place._replace(batches=place.batches - chain.first_batch)
        return stored

    def _read_setup(self, chain: _Chain) -> None:
        chain.setup, chain.obstacle = None, ""
        with self._reading(chain):
            chain.setup = Setup(chain.reach)

    @contextlib.contextmanager
    def _reading(self, chain: _Chain) -> Iterator[None]:
        self._state.await_device()
        began_s = time.thread_time()
        try:
            yield
        except UnrepeatableError as error:
            chain.obstacle = str(error)
        except Exception as error:  # the script's own objects: what they raise must not end the training
            chain.obstacle = f"the node cannot read its objects ({type(error).__name__}: {error})"
        self._spent_s += time.thread_time() - began_s

    # Leaving

    def _name_of(self, stack: Stack, this: Pass | None, *, is_outermost: bool, at_join: bool) -> str:
        """Return a digest of how the loop begins, which the script may also change by its environment."""
        loop, restored = self._loop, self._loop.restored
        shape = this and this.shape and (this.shape.size, this.shape.length, this.epoch)
        counts = [(count.variable, count.value) for count in counts_in(stack, {})]
        resumed_at = restored.saved_progress if at_join or is_outermost else None
        return digest(restored.edits, loop.rank.count, shape, counts, self._state.start(stack), at_join, resumed_at)

    def _plan(self, chain: _Chain) -> None:
        """Choose the rounds to replay and to leave, which must be the same on all ranks. May raise `RoundLeft`."""
        loop = self._loop
        chain.first_batch = self._batches.fetched if self._batches else 0
        progress = loop.run().progress
        # Rank 0 decides, and may have heard of more progress than this rank.
        marks = self._record.take_trained(chain.name, progress if not loop.rank.index else 1 << 62)
        if marks and "place" in marks[-1].loop and PassPlace(*marks[-1].loop["place"]).batches < 0:
            marks = []  # a wrapper has read past that place already
        plans = [marks, *(record.take_trained(chain.name, progress) for record in self._of_other_ranks)]
        obstacle = self._record.failures.get(chain.name) or (loop.memory.why_replay() if marks else "")
        common = (
            set() if obstacle or loop.steps.made else set.intersection(*({one.round for one in plan} for plan in plans))
        )
        end = loop.ranks.on_all(lambda: max(common, default=0))
        blocked = [mark for plan in plans for mark in plan if mark.obstacle and mark.round <= end]
        chain.marked = loop.ranks.on_all(lambda: max((mark.round for mark in blocked), default=0))
        chain.ahead = [mark for mark in marks if chain.marked < mark.round <= end]
        if (obstacle := obstacle or (blocked[-1].obstacle if blocked else "")) and not loop.rank.index:
            inform(
                f"the script replays steps that the run has trained, with their validations and saves, as {obstacle}"
            )
        if chain.marked:
            chain.stage = _Stage.REPLAYING
        else:
            self._leave_or_record(chain)

    def _leave_or_record(self, chain: _Chain) -> None:
        loop = self._loop
        if not chain.ahead:
            chain.stage = _Stage.RECORDING
            if chain.is_outermost or chain.marked or loop.ranks.on_all(self._has_room):
                self._read_setup(chain)
            else:
                self.loop_ended()
            return
        stored = chain.ahead[-1].loop
        chain.stage, chain.has_left = _Stage.LEAVING, True
        if not loop.rank.index:
            inform(
                f"the script skips its first {stored['position']} steps without their validation, saving and logging. "
                "It replays any later ones that the run has trained"
            )
        place = PassPlace(*stored["place"]) if "place" in stored else None
        epoch, in_pass = (place.epoch, place.in_pass) if place else (-1, 0)
        loop.memory.leave(Destination(epoch=epoch, in_pass=in_pass, step=stored["position"]))
        if self._batches is not None and place is not None:
            self._batches.leave_to(place._replace(batches=place.batches + chain.first_batch))
        self._abandon_step()
        self._position.steps = stored["position"]
        self._moved()
        raise RoundLeft

    def _abandon_step(self) -> None:
        """Forget the step in the middle of which the script has joined."""
        self._loop.no_ops.abandon_step()
        self._scheduler.accumulation.backwards, self._scheduler.step_weight = 0, 1.0
        ITERATIONS.pause()
        ITERATIONS.step_ended()
        if self._batches is None and self._loop.nodes() > 1:  # or else all nodes would draw the same next batch
            seed_all(own_seed(self._loop.new_seed()))
        for scaler in self._state.scalers():  # or else it refuses to unscale the next step's gradients
            scaler._per_optimizer_states.clear()

    def _apply(self, chain: _Chain) -> None:
        try:
            for mark in chain.ahead:
                self._state.load(mark.loop, Finder(chain.reach))
                setup.apply(mark.changes, Finder(chain.reach), self._state.device)
        except Exception as error:  # the objects are not those of the first time, whatever they raise
            self._fail(chain, f"its data cannot be set ({error})")

    def _restore(self, chain: _Chain) -> None:
        """Give the script its data, at the top of the last mark's round."""
        if chain.has_header:
            self._apply(chain)
        chain.stage, chain.marked, chain.ahead = _Stage.RECORDING, chain.round, []
        self._read_setup(chain)
        if self._batches is None:
            self._cadence.begin_next_step()

    def _fail(self, chain: _Chain, obstacle: str) -> NoReturn:
        """Raise `ReplayError`, and make all later starts replay the rounds of this chain."""
        self._chain = None
        SCRIPT.recorded.pop(chain.key, None)
        with contextlib.suppress(OSError):
            self._record.path.unlink()  # this also works on a full disk
            self._record.add(Mark(chain=chain.name, round=0, obstacle=obstacle, has_failed=True))
        raise ReplayError(f"the script must replay its trained steps, as {obstacle}")


def _only_counts(loop: OpenLoop) -> bool:
    """Return whether a loop's header is known to take no batch."""
    if not isinstance(loop.node, ast.For) or loop.is_endless:
        return True
    is_zip = any(isinstance(node, ast.Call) and called_name(node) == "zip" for node in ast.walk(loop.node.iter))
    return loop.numbers is not None and not is_zip


def _loop_over_steps(stack: Stack, reading: Reading) -> OpenLoop:
    """Return the loop over the batches of one pass, or else the outermost loop."""
    # While the script fetches a batch, the loops of the generators around its loader are running, too.
    while stack.loops[1:] and stack.loops[-1].running.frame.f_code.co_flags & inspect.CO_GENERATOR:
        stack.loops.pop()
    if (depth := stack.depth_of(reading)) is not None:
        return stack.loops[depth]
    # A script may fetch the batches of a whole step, and then go through them in a further loop.
    around = [depth for depth, loop in enumerate(stack.loops) if any(loop.has_line(*place) for place in reading)]
    if around[1:]:
        del stack.loops[around[-1] + 1 :]
    return stack.loops[-1 if reading and stack.begins_pass_in_each_round() else 0]
