"""Leave the run within a time limit: stop training, complete exchanges, average once more, write a checkpoint.

    TRAINER -> RECONCILE -> EXCHANGE -> CHECKPOINT -> SCRIPT      then the app says goodbye and closes the servers
    BEST MODEL ------------------------------------------'        a peer fetches it meanwhile, if the run keeps one

Each stage has a deadline (`core.ending.leaving`), so later stages can use the time that earlier ones did not need. A
stage that misses its deadline is cancelled and reported; the stages after it still run. A large optimizer state may
take most of the time, so RECONCILE and EXCHANGE then run while the trainer still writes.

`ScriptEnding` ends the training script: first by `node.should_stop`, then by SIGTERM, finally by SIGKILL.

    STEPPING --should_stop--> training loop left --cleanup--> ended
        '------- time up: SIGTERM, SIGKILL -------'------------^

The first stage ends when the script has left its training loop. What follows the loop, such as closing logs, does not
need the node, and so runs during the later stages. The last stage waits for the script's end, or kills the script.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import numpy as np

from adpsgd_node.core.ending.leaving import (
    END_SHARE,
    LOOP_SHARE,
    PAUSES,
    SLACK_S,
    TERM_SHARE,
    TRAINER,
    LeavingTimes,
    enough_s,
    own_total_s,
    plan_longer,
)
from adpsgd_node.core.exchange.encoding import Encoding
from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.core.membership.member import HOLDING, Member, Phase
from adpsgd_node.core.relay import call_address, callees
from adpsgd_node.daemon.checkpoint.checkpoint_writer import (
    NO_SCRIPT,
    NO_STEP_ENDED,
    NOT_WRITTEN,
    SCRIPT_ENDED,
    Overtime,
)
from adpsgd_node.daemon.checkpoint.checkpointing import ASSUMED_BYTES_PER_S
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.runtime.stop import Stop
from adpsgd_node.daemon.script.supervise import Supervisor
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer.header import STEP_SECONDS_ENTRIES, Command, Header, TrainerState
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names

BREAK_OFF_SHARE = 0.6
"""Part of the RECONCILE stage in which running exchanges may end by themselves; then they are broken off and
reconciled."""
CUT_OFF_S = 0.5
"""How long to wait for cancelled work: a thread that hangs in a write does not end when cancelled."""
BUSY_PAUSE_S = 0.02
"""Pause before asking again when every peer is busy."""
UNREACHABLE_PAUSE_S = 0.5
"""Pause before calling an outbound-only peer again that does not wait at a relay yet."""
RELAY_PATIENCE_S = 30.0
"""How long to retry outbound-only peers that do not wait at a relay: they may not know yet that they must."""
ATTEMPT_SHARE = 0.5
"""Part of the time left for the last exchange that one attempt may take."""
LEARNING_PHASES = frozenset({Phase.TRAINING, Phase.SETTLING})
"""Phases in which nodes may learn from each other; in later phases all models agree already."""

STATE_SIZE = 2
"""Size of the optimizer state as a multiple of the model's size: Adam has two moments."""
LEAST_CHECKPOINT_S = 1.0
"""Shortest time assumed for the first checkpoint."""
USUAL_STEPS = 16
"""The median time of so many steps is the usual step time."""

IN_ITS_LOOP = frozenset({TrainerState.STEPPING, TrainerState.SETTLING})
"""States in which a trainer checks `should_stop`, and so notices that its node leaves."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainContext:
    """What a leaving node needs of its connection to the run."""

    engine: ExchangeIO
    peers: Callable[[], Sequence[Member]]
    """Returns the other live members."""
    neighbors: frozenset[str]
    """The names of the node's neighbors, which are asked first for the last exchange."""
    encoding: Callable[[NodeId], Encoding]
    """Returns the encoding of the last exchange with a peer. Over a slow link, fp32 would not arrive in time."""
    leave_samples: Callable[[], None]
    """Hands the samples that this node has not trained to another node."""
    hand_over_best: Callable[[], Awaitable[None]]
    """Hands the run's best model to another node, if only this one has it. May be called again."""
    may_interrupt_step: bool
    """Whether a step may be interrupted to save its state: only if no other node waits for this node's next step."""
    script_exit_code: int = 0
    """The code of the `SystemExit` that ends the script's training, unless a signal asks for another one."""


class Drain:
    """The departure of one node; `run` it once."""

    def __init__(
        self,
        node: DaemonNode,
        context: DrainContext,
        stop: Stop,
        end_trainer: Callable[[float], Awaitable[bool]],
        end_script: Callable[[float, float], Awaitable[None]],
    ) -> None:
        """Plan the stages for the time that `stop` allows.

        end_trainer: stops training within so many seconds; returns whether it has stopped.
        end_script: ends the script after that, given the seconds until SIGTERM, and from there to SIGKILL.
        """
        self.unfinished: list[str] = []
        """What could not be finished, as sentences for the log."""
        self.cut_off = False
        """Whether work was cancelled, because time ran out or a second signal came."""
        self._node = node
        self._waits = False
        """Whether the log says that this node waits for an outbound-only one."""
        self._stop = stop
        self._end_trainer = end_trainer
        self._end_script = end_script
        self._phase_before = node.phase
        self._steps_ended = node.trainer_state is TrainerState.SETTLING
        """Whether the trainer had made its last step, and waited for the run's final model."""
        self._trainer_stopped = asyncio.Event()
        self._has_last_model = asyncio.Event()
        """Set once no further step changes the model: the trainer has stopped, or is busy with a large state."""
        self._context = context
        self._log = EventLog("drain")
        self._began = asyncio.get_running_loop().time()
        self._total_s = stop.left_s()
        self._needs = estimate_leaving_times(node, context.peers(), self._began)
        """How long each part of leaving is likely to take."""
        self._usual_s = max(self._total_s - stop.extension_s, min(self._total_s, SLACK_S))
        self._plan = plan_longer(self._total_s, self._usual_s, self._needs)
        """Deadlines of the stages, in seconds from `_began`."""
        self._missing_state_reason = NO_SCRIPT
        """Why the last checkpoint has no optimizer state."""

    async def run(self) -> None:
        """Run all stages. Returns when they are over, or at once after a second signal."""
        node = self._node
        self._log.notice(
            "this node is leaving the run, and tells its training script to stop if the script still trains",
            cause=self._stop.cause,
            timeout_s=round(self._total_s, 3),
            running_exchanges=self._context.engine.running,
            interrupted_exchanges=self._context.engine.unreconciled,
        )
        node.training.leave(self._stop.exit_code or self._context.script_exit_code)
        stages = asyncio.create_task(self._stages(), name="drain")
        hurried = asyncio.create_task(node.watch.until(lambda: self._stop.hurried), name="hurry")
        await asyncio.wait({stages, hurried}, return_when=asyncio.FIRST_COMPLETED, timeout=self._total_s)
        for task in (stages, hurried):
            task.cancel()
        await asyncio.wait({stages, hurried}, timeout=CUT_OFF_S)
        if not stages.done():
            self.unfinished.append("a task of this node did not end in time, perhaps because a disk does not answer")
        elif not stages.cancelled():
            stages.result()  # raises what a stage raised
        self.cut_off |= self._stop.hurried or not stages.done()
        took_s = round(asyncio.get_running_loop().time() - self._began, 3)
        if self._stop.hurried:
            unkept = node.checkpointing.unkept_steps()
            lost = f"; its last {unkept} training steps are in no checkpoint" if unkept else ""
            lost += ", and are lost unless other nodes have averaged them into their models" if unkept else ""
            self._log.warning(f"this node ends at once, because it was told to stop a second time{lost}", took_s=took_s)
        elif self.unfinished:
            self._log.warning(
                f"this node ends, but could not finish its work: {'; '.join(self.unfinished)}. When you start this "
                "node again, it continues from the other nodes' model or from its newest checkpoint",
                took_s=took_s,
            )
        else:
            self._log.notice("this node has stopped cleanly", took_s=took_s)

    async def _stages(self) -> None:
        """Run the stages, leaving out those that have nothing to do."""
        if self._steps_ended:
            await self._keep_trainer_state()  # before the phase changes, which lets the script run on to its end
        self._node.enter(Phase.DRAINING)
        failure = f"no other node has the run's best model, which is only in {self._node.config.folder}"
        handover = asyncio.create_task(self._stage(self._plan.checkpoint_s, self._hand_over, failure), name="handover")
        try:
            await self._stages_in_turn()
            await handover
        finally:
            handover.cancel()

    async def _hand_over(self, _until_s: float) -> str:
        """Stage BEST MODEL. It begins at once, as a large model takes long to send."""
        await self._context.hand_over_best()
        await self._trainer_stopped.wait()
        await self._context.hand_over_best()  # the script's last evaluation may have been better
        return ""

    async def _stages_in_turn(self) -> None:
        exchanges = asyncio.create_task(self._last_exchanges(), name="last exchanges")
        try:
            await self._stage(self._plan.checkpoint_s, self._stop_trainer, "the script did not stop training in time")
            self._trainer_stopped.set()
            self._context.leave_samples()
            self._has_last_model.set()
            await exchanges
        finally:
            exchanges.cancel()
        is_kept = self._phase_before is Phase.FINISHED and self._node.training.result is not None
        if self._node.training.has_model and not (self._node.training.poison or is_kept):
            await self._stage(self._plan.checkpoint_s, self._checkpoint, "no checkpoint was written")
        tidy_s = self._left_s(self._plan.tidy_s)
        await self._end_script(tidy_s, self._left_s(self._plan.kill_s) - tidy_s)

    async def _last_exchanges(self) -> None:
        await self._has_last_model.wait()
        await self._stage(self._plan.reconcile_s, self._reconcile, "averaging with other nodes was interrupted")
        if self._has_new_steps():
            await self._stage(
                self._plan.exchange_s, self._exchange, "no other node has this node's last training steps"
            )

    async def _stage(self, until_s: float, work: Callable[[float], Awaitable[str]], failure: str) -> None:
        """Run one stage until its deadline, and record `failure` with the reason if it fails.

        until_s: the deadline in the plan, also passed to `work`, which returns why it failed, or an empty text.
        """
        try:
            async with asyncio.timeout(self._left_s(until_s)):
                why = await work(until_s)
        except TimeoutError:
            why, self.cut_off = "out of time", True
        if why:
            self.unfinished.append(f"{failure} ({why})")

    def _left_s(self, until_s: float) -> float:
        """Return the seconds until a deadline of the plan."""
        return max(0.0, self._began + until_s - asyncio.get_running_loop().time())

    async def _stop_trainer(self, _until_s: float) -> str:
        """Stage TRAINER: have the trainer write its state, and stop training."""
        if not self._steps_ended:
            await self._keep_trainer_state()
        # A script that is still writing does not stop by itself, and the model needs the time that is left.
        least_s = SLACK_S if self._missing_state_reason else END_SHARE * self._usual_s
        if not await self._end_trainer(max(least_s, min(self._left_s(self._plan.trainer_s), TRAINER * self._usual_s))):
            return "its process may still run"
        model_buffer = self._node.training.model_buffer
        if model_buffer is not None and self._node.trainer_state is TrainerState.NONE:
            model_buffer.recover()
        return ""

    async def _keep_trainer_state(self) -> None:
        """Ask the trainer to write its state. If it does not, the checkpoint records why."""
        node, plan, model_buffer = self._node, self._plan, self._node.training.model_buffer
        if model_buffer is None or not node.training.has_model:
            return
        if not model_buffer.header.step:
            self._missing_state_reason = "the script had not finished a step yet"
            return
        interrupt = self._interrupt if self._context.may_interrupt_step else None
        overtime = Overtime(self._began + plan.checkpoint_s, self._has_last_model.set)
        step_s, state_s = self._left_s(plan.step_s), self._left_s(plan.state_s)
        why = await node.checkpointing.ask_last(step_s, state_s, interrupt, overtime)
        self._missing_state_reason = self._explain_missing_state(why)

    def _interrupt(self, number: int) -> None:
        """Send the script a signal in the middle of its step."""
        if self._node.link is not None:
            self._node.link.signal(number)

    def _explain_missing_state(self, why: str) -> str:
        """Add the measured times to the reason why there is no trainer's state."""
        had = f"this node had {self._total_s:.3g} s to leave"
        if why == NO_STEP_ENDED:
            lasted = f"the step had run for {self._step_lasted_s():.3g} s, steps take {self._needs.step_s:.3g} s"
            return f"{why}: {lasted}, and {had}"
        return f"{why}: {had}" if why == NOT_WRITTEN else why

    def _step_lasted_s(self) -> float:
        """Return how long the step has run that was under way when this node began to leave."""
        return self._needs.step_age_s + asyncio.get_running_loop().time() - self._began

    async def _reconcile(self, until_s: float) -> str:
        """Stage RECONCILE: wait for running exchanges, then break them off; reconcile those that were interrupted."""
        engine = self._context.engine
        if await engine.wait_until_quiet(self._left_s(until_s) * BREAK_OFF_SHARE):
            return ""
        engine.break_off()
        reconciled = await engine.wait_until_quiet(self._left_s(until_s))
        return "" if reconciled else f"{engine.unreconciled} exchanges are incomplete, which does no harm"

    def _has_new_steps(self) -> bool:
        """Return whether this node may have trained steps that the others do not have yet."""
        training = self._node.training
        return self._phase_before in LEARNING_PHASES and training.has_model and not training.poison

    async def _exchange(self, until_s: float) -> str:
        """Stage EXCHANGE: average with one more member, so that the run keeps what was learnt here.

        Keeps trying however many attempts fail: those peers may be leaving too, and one that stays may have been busy.
        """
        engine, unfit, failures = self._context.engine, set[NodeId](), 0
        loop_time = asyncio.get_running_loop().time
        patient_until, call_at = loop_time() + RELAY_PATIENCE_S, dict[NodeId, float]()
        while not engine.initiating and (peers := self._peers(unfit)):
            for member in peers:
                if loop_time() < call_at.get(member.id, 0.0):
                    continue
                match await self._attempt(member, self._left_s(until_s) * ATTEMPT_SHARE):
                    case Outcome.COMPLETE:
                        return ""
                    case Outcome.DECLINED:
                        continue  # busy: try the next one
                    case Outcome.UNREACHABLE if member.outbound_only and self._wait_for(member, patient_until):
                        call_at[member.id] = loop_time() + UNREACHABLE_PAUSE_S
                    case Outcome.REFUSED:
                        unfit.add(member.id)  # it leaves too, or has no model to average
                    case _:
                        unfit.add(member.id)
                        failures += 1
            await asyncio.sleep(BUSY_PAUSE_S)  # a busy peer does not announce when it is free again
        reconciled = await engine.wait_until_quiet(self._left_s(until_s))
        if failures:
            return f"sending them to {'one node' if failures == 1 else f'{failures} nodes'} failed"
        if not reconciled:
            return "the exchange that sends them did not end in time"
        callable_names = self._callable_names()
        uncallable = [member.name for member in self._learners() if member.name not in callable_names]
        return f"nobody can call {join_names(uncallable)}" if uncallable else ""  # else there was no peer

    def _wait_for(self, member: Member, until: float) -> bool:
        """Return whether to call a member again that does not wait at a relay. `until`: in event-loop time."""
        if not self._waits:
            self._waits = True
            self._log.notice(
                f"waiting for {member.name}, to hand it the last training steps of this node: {member.name} runs with "
                "--outbound-only, and must connect first. To end without that, stop this node a second time"
            )
        return asyncio.get_running_loop().time() < until

    async def _attempt(self, member: Member, timeout_s: float) -> Outcome:
        """Average with one member. Gives up after `timeout_s`, as the member may be frozen and others may answer."""
        encoding = self._context.encoding(member.id)
        try:
            async with asyncio.timeout(timeout_s):
                report = await self._context.engine.initiate(member.id, call_address(member), encoding)
        except TimeoutError:
            return Outcome.BROKEN
        if report.outcome is Outcome.COMPLETE:
            self._log.info(
                f"averaged the last training steps of this node into the model of {member.name}, so the run keeps "
                "these steps",
                peer=member.id,
                distance=report.distance,
            )
        return report.outcome

    def _learners(self) -> list[Member]:
        """Return the other members that may still learn from this node."""
        return [member for member in self._context.peers() if member.phase in LEARNING_PHASES]

    def _callable_names(self) -> frozenset[str]:
        """Return the names of the members that this node can call, directly or through a relay."""
        peers = self._context.peers()
        if self._node.outbound_only:  # it needs another node's relay, and one that stays
            return callees(peers) | {member.name for member in peers if not member.outbound_only}
        return frozenset(member.name for member in peers)

    def _peers(self, unfit: set[NodeId]) -> list[Member]:
        """Return the members that may average with this node: those that can be called first, then its neighbors."""
        callable_names = self._callable_names()
        fit = [
            member
            for member in self._learners()
            if member.id not in unfit
            and member.name in callable_names
            and self._context.engine.may_exchange_with(member.id)
        ]
        return sorted(fit, key=lambda member: (member.outbound_only, member.name not in self._context.neighbors))

    async def _checkpoint(self, until_s: float) -> str:
        """Stage CHECKPOINT: write the last checkpoint, and warn if it has no optimizer state."""
        checkpointing, model_buffer = self._node.checkpointing, self._node.training.model_buffer
        try:
            await checkpointing.save("drain", self._left_s(until_s), self._missing_state_reason)
        except CheckpointError as error:
            return str(error)
        missing = None if model_buffer is None else checkpointing.restorer.missing(model_buffer.layout.schema)
        if missing is not None:
            lost = f"the newest optimizer state is lost: the next start goes on {missing}"
            text = f"{lost}. The model itself is saved{self._advice(missing.why)}"
            self._log.warning(text, why=missing.why)
        return ""

    def _advice(self, why: str) -> str:
        """Return how to keep the optimizer state the next time, as the end of a sentence. why: how it was lost."""
        # A step that lasted far longer than any before hangs: more time to leave would not help.
        hung = why.startswith(NO_STEP_ENDED) and self._step_lasted_s() > PAUSES * self._needs.longest_s
        if why.startswith((NO_STEP_ENDED, NOT_WRITTEN)) and not hung:
            return (
                ". To keep the optimizer state next time, set --drain-timeout "
                f"{enough_s(self._total_s, self._needs):.0f}, and allow the same number of seconds in the system that "
                "stops this node (terminationGracePeriodSeconds in Kubernetes, TimeoutStopSec in systemd, --signal in "
                "Slurm)"
            )
        if why == SCRIPT_ENDED:
            return (
                ". To keep the optimizer state next time, stop only the node, not the script: the node lets the "
                "script save its optimizer state first"
            )
        return ""


def own_limit_s(node: DaemonNode) -> float:
    """Return the time for leaving if the user has given none."""
    return own_total_s(estimate_leaving_times(node, (), asyncio.get_running_loop().time()))


def estimate_leaving_times(node: DaemonNode, peers: Sequence[Member], now: float) -> LeavingTimes:
    """Return the estimated times, in seconds. `now`: the event loop's time."""
    model_buffer = node.training.model_buffer
    if model_buffer is None:
        return LeavingTimes()
    step_s, longest_s = _steps(model_buffer.header)
    alone = not any(member.phase in HOLDING for member in peers)
    stepped_at, checkpoint_s = model_buffer.header.stepped_at, node.checkpointing.seconds
    assumed_s = ELEMENT_BYTES * model_buffer.layout.elements / ASSUMED_BYTES_PER_S
    if math.isnan(checkpoint_s):
        checkpoint_s = LEAST_CHECKPOINT_S + (1 + STATE_SIZE) * assumed_s  # a checkpoint reads the optimizer state too
    return LeavingTimes(
        step_s=step_s,
        longest_s=longest_s,
        step_age_s=max(0.0, now - stepped_at) if stepped_at else 0.0,
        state_s=model_buffer.header.state_seconds or STATE_SIZE * assumed_s,
        interruptible=model_buffer.header.save_signal > 0,
        exchange_s=0.0 if alone else node.statistics.exchange_s,
        checkpoint_s=checkpoint_s,
    )


def _steps(header: Header) -> tuple[float, float]:
    """Return the usual and the longest time between two steps, in seconds; NaN before the first step."""
    count = min(header.step, STEP_SECONDS_ENTRIES)
    if not count:
        return math.nan, math.nan
    # While the script does something else than steps, such as a validation, nobody knows when its next step ends.
    last = [header.step_seconds[(header.step - back) % STEP_SECONDS_ENTRIES] for back in range(count)]
    return float(np.median(last[:USUAL_STEPS])), math.inf if header.busy else float(max(last))


class ScriptEnding:
    """Ends one node's script. Without a supervisor the script has started the node, and is only asked to stop."""

    def __init__(self, node: DaemonNode, supervisor: Supervisor | None, script_ended: Callable[[], bool]) -> None:
        """script_ended: returns whether the script's process has ended."""
        self._node = node
        self._supervisor = supervisor
        self._script_ended = script_ended

    async def end_loop(self, within_s: float) -> bool:
        """Stop the training loop; return whether it stopped in time. A script outside its loop gets SIGTERM at once."""
        node, finished = self._node, self._node.trainer_state is TrainerState.FINISHED
        # Whether to wait for the script to stop by itself: it checks `should_stop`, or this node may not end it.
        asked = self._supervisor is None or node.trainer_state in IN_ITS_LOOP
        node.training.command(Command.STOP)
        if node.link is not None:
            node.link.wake()  # the trainer may be waiting for other nodes
        if finished:
            return True
        if asked:
            share = 1.0 if self._supervisor is None else LOOP_SHARE
            if await node.watch.until(self._out_of_its_loop, share * within_s):
                return True
        if self._supervisor is None:
            return False
        await self._supervisor.stop(within_s * (TERM_SHARE - (LOOP_SHARE if asked else 0.0)))
        return await node.watch.until(self._script_ended, within_s * (1.0 - TERM_SHARE))

    async def end_script(self, tidy_s: float, term_s: float) -> None:
        """Wait `tidy_s` for the script to exit, then send SIGTERM, and SIGKILL after another `term_s`."""
        if self._supervisor is None or await self._node.watch.until(self._script_ended, tidy_s):
            return
        await self._supervisor.stop(term_s)

    def _out_of_its_loop(self) -> bool:
        """Return whether the script has left its training loop, or has ended."""
        return self._script_ended() or self._node.trainer_state not in IN_ITS_LOOP
