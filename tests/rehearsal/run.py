"""Train one stack on two nodes: with a late join, a checkpoint, a kill, a restart and the end.

Node `a` begins. Node `b` joins, and is the one whose work is counted. Until `b` is restarted, only one script makes a
step at a time and only `a` starts exchanges, so that the counts do not depend on the machine's load.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections import Counter
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.control.admin import fetch_status, request_checkpoint
from adpsgd_node.errors import TransportError
from adpsgd_node.wire.admin import Status
from rehearsal.counts import COUNTED
from rehearsal.machines import PATIENCE_S, Held, Machines
from rehearsal.stacks import SCRIPT, Stack
from support.node_process import send_signal

USUAL_STEP, EXCHANGE, CHECKPOINT = "a usual step", "one exchange", "one checkpoint"

WARM_UP_STEPS = 16
"""A node makes further checks after steps 1, 2, 4, 8, 16, 32 and so on. The counted steps follow one of these."""
LONG_STEP_S = 1.0
"""Least duration of a counted step. Each then includes what a node does once a second, as with a large model."""
MAX_STEPS = 16
"""Most steps that a node may need for one thing, such as a checkpoint."""
LONGEST_PAUSE_S = 20.0
"""Between these steps; a checkpoint waits a minute for a step."""
PERIODIC = tuple(f"trainer/model/{name}.py" for name in ("averages", "copies", "history", "twins"))
"""The files of the further checks. A slow checkpoint may last until step 32, and they are no part of it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What a run has shown in which both nodes have ended with exit code 0."""

    has_state: bool
    """Whether the restarted node has begun with the optimizer's state of its checkpoint."""
    untrained_loss: float
    plain_loss: float
    losses: list[float]
    """Of each node's final model, loaded once by `from_pretrained` and once from the model file."""
    counts: Mapping[str, Counter[str]]
    """By occasion. Those of an exchange and a checkpoint are without those of the steps meanwhile."""
    whole_run: Counter[str]
    """All counts of both nodes. Only those of `state_dict()` and of other threads are complete."""


async def rehearse(
    machines: Machines, stack: Stack, layers: int, devices: Sequence[str], environment: Mapping[str, str]
) -> Outcome:
    """Run the stack's script alone and on two nodes. Raises `RehearsalError` if a process fails on the way."""
    base = [str(SCRIPT), f"--base={machines.folder / 'base'}", f"--layers={layers}"]
    script = [*base, *stack.options.split(), f"--devices={','.join(devices)}"]
    # The simulated device computes what the CPU does, only slower.
    plain = [*script, "--devices=cpu"] if devices[0] == "sim" else script
    (untrained_loss,) = await machines.losses_of("create", [*base, "--create"], environment)
    (plain_loss,) = await machines.losses_of("plain", plain, environment)

    a = await machines.start_held("a", "--exchanges-per-step=1", script=script, environment=environment)
    await a.until(lambda: a.reports, "its first step")
    await a.step()
    seeds, joiners = [(await _status(a)).self_member.address], [*script, f"--dtype={stack.joiners_dtype}"]
    b = await machines.start_held(
        "b", "--exchanges-per-step=0.001", script=joiners, seeds=seeds, environment={**environment, COUNTED: "1"}
    )
    await _let_join(b, a)
    while len(b.reports) < WARM_UP_STEPS:
        if len(b.reports) % 4 == 1:
            await _exchange(a, b)
        await b.step()

    usual = await _count_usual_step(b)
    exchange = await _count_exchange(a, b, usual)
    before = len(b.reports) - 1
    checkpoint = await _count_checkpoint(b, usual)
    saved = [report["moments"] for report in b.reports[before:]]

    script_pid = (await _status(b)).trainer_pid
    assert script_pid > 0, "a held script is attached"
    for pid in (b.node.pid, script_pid):  # as if its machine were lost
        send_signal(pid, signal.SIGKILL)
    await b.until(lambda: b.node.process.poll() is not None, "its end")
    await a.until(b.writer.is_closing, "the end of the killed node's script")
    again = await machines.start_held(
        "b", "--exchanges-per-step=1", script=joiners, seeds=seeds, environment=environment
    )
    await _let_join(again, a)
    restored = again.reports[0]["restored"]
    for held in (a, again):
        held.tell("run")
    for held in (a, again):
        await held.until(lambda held=held: held.node.process.poll() is not None, "its end")
        if held.node.process.returncode:
            held.check()

    folders = [str(machines.folder / name) for name in "ab"]
    return Outcome(
        # Each tensor may be from another of the steps that the checkpoint took.
        has_state=len(restored) == len(saved[0])
        and all(one in sums for one, *sums in zip(restored, *saved, strict=True)),
        untrained_loss=untrained_loss,
        plain_loss=plain_loss,
        losses=await machines.losses_of("evaluate", [*plain, "--evaluate", *folders], environment),
        counts={USUAL_STEP: usual, EXCHANGE: exchange, CHECKPOINT: checkpoint},
        whole_run=sum((Counter(report["counts"]) for held in (a, b, again) for report in held.reports), Counter()),
    )


async def _let_join(joiner: Held, donor: Held) -> None:
    """Wait for the joiner's first step. The donor makes steps only while the joiner may be waiting for them."""
    for pause_s in _pauses(joiner, "joining"):
        status = await _status(joiner)
        while not status.trainer_pid:
            await asyncio.sleep(0.5)  # until the next check
            status = await _status(joiner)
        if await _within(pause_s, joiner.until(lambda: joiner.reports, "its first step")):
            return
        if (await _status(joiner)).self_member.phase is Phase.TRAINING:
            await joiner.until(lambda: joiner.reports, "its first step")
            return
        await donor.step()


async def _exchange(initiator: Held, responder: Held) -> None:
    """Step the initiator until the responder has answered a further exchange."""
    before = (await _status(responder)).exchanges_responded

    async def answered() -> None:
        while (await _status(responder)).exchanges_responded == before:
            await asyncio.sleep(0.1)  # until the next check

    for pause_s in _pauses(initiator, "an exchange"):
        await _real_step(initiator)
        if await _within(10 * pause_s, answered()):
            return


async def _real_step(held: Held) -> None:
    """Step until the node has trained. A script that is behind the run makes dry steps, which start no exchange."""
    before = (await _status(held)).step
    for _ in range(MAX_STEPS):
        await held.step()
        if (await _status(held)).step > before:
            return


async def _count_usual_step(held: Held) -> Counter[str]:
    """Make steps until two in a row have the same counts, and return these."""
    last = None
    for _ in _pauses(held, "two equal steps"):
        if (counts := await _counted_step(held)) == last:
            break
        last = counts
    return counts


async def _count_until_usual(held: Held, usual: Counter[str]) -> Counter[str]:
    """Make steps until one is a usual step; return what the others have added."""
    added = Counter[str]()
    for _ in _pauses(held, "a usual step"):
        if not (more := await _counted_step(held) - usual):
            break
        added += more
    return added


async def _count_exchange(initiator: Held, responder: Held, usual: Counter[str]) -> Counter[str]:
    """Return what one exchange adds to the responder's steps. If further ones come meanwhile, count again."""
    for _ in _pauses(responder, "a single exchange"):
        before = await _status(responder)
        await _exchange(initiator, responder)
        added = await _count_until_usual(responder, usual)
        after = await _status(responder)
        if (
            after.exchanges_responded + after.exchanges_initiated
            == before.exchanges_responded + before.exchanges_initiated + 1
        ):
            break
    return added


async def _count_checkpoint(held: Held, usual: Counter[str]) -> Counter[str]:
    """Ask for a checkpoint, and make steps until it is written; return what it has added to them."""
    written = asyncio.create_task(request_checkpoint(held.node.socket, PATIENCE_S))
    added = Counter[str]()
    for pause_s in _pauses(held, "a checkpoint"):
        added += await _counted_step(held) - usual
        if await _within(pause_s, asyncio.shield(written)):
            break
    added += await _count_until_usual(held, usual)
    return Counter({name: count for name, count in added.items() if not any(file in name for file in PERIODIC)})


async def _counted_step(held: Held) -> Counter[str]:
    await asyncio.sleep(LONG_STEP_S)  # stands for computation
    return await held.step("count")


def _pauses(held: Held, what: str) -> Iterator[float]:
    """Yield how long to wait after each step for something that may need more. Raises after `MAX_STEPS`.

    The pauses grow, so that a busy machine does not use up the run's steps.
    """
    yield from (min(0.5 * 1.6**step, LONGEST_PAUSE_S) for step in range(MAX_STEPS))
    raise held.error(f"{MAX_STEPS} steps were not enough for {what}")


async def _within(limit_s: float, awaited: Awaitable[object]) -> bool:
    """Return whether `awaited` has ended in time; else it is cancelled."""
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(awaited, limit_s)
        return True
    return False


async def _status(held: Held) -> Status:
    async with asyncio.timeout(PATIENCE_S):
        while True:
            held.check()
            with contextlib.suppress(TransportError):  # it does not answer yet
                return await fetch_status(held.node.socket, PATIENCE_S)
            await asyncio.sleep(0.1)  # until the next check
