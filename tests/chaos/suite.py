"""Run the suite once: start the nodes, inject faults, and check that the nodes recover and finish."""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections.abc import Awaitable, Coroutine
from typing import Any

from chaos.cluster import ChaosFailure, Cluster
from chaos.conductor import Conductor
from chaos.fault import OF_RANKS, FaultKind, Schedule, draw_exactly, draw_schedule, final_reset, possible_kinds
from chaos.hosts import Hosts, make_hosts
from chaos.mark import Mark
from chaos.plan import ChaosPlan
from chaos.rank_fault import with_rank_faults
from chaos.set_backs import SetBacks
from chaos.verdict import Findings, hung_tasks, judge, reconcile, stuck_tasks
from chaos.view import agree, ask_all, consensus_distance

__all__ = ["EventLog", "run_suite"]

START_LIMIT_S = 120.0
"""Longest time until all nodes train: all import PyTorch at the same time."""
VIEW_LIMIT_S = 10.0
"""Longest time from the end of the last fault until all nodes agree on who is alive."""
FAULT_FRACTION = 0.9
"""Fraction of the target that is planned for the time of the faults: the run must not finish before they end."""
POLL_S = 2.0
CENSUS_S = 20.0
STANDSTILL_S = 30.0
"""If no node makes a step for so many seconds, the run counts as stopped."""
UNDISTURBED_LIMIT_S = 3600.0
"""Longest time of training without faults."""
FINISH_LIMIT_S = 180.0
"""Longest time from the planned end of training to the end of the last node."""


class EventLog:
    """Prints events to stderr, with their time."""

    def __init__(self) -> None:
        self._begin_s = time.monotonic()

    def say(self, text: str) -> None:
        print(f"[{time.monotonic() - self._begin_s:7.1f} s] {text}", file=sys.stderr, flush=True)


class Watcher:
    """Checks during the faults that some node always trains, and that no task hangs."""

    def __init__(self, cluster: Cluster, diary: EventLog, findings: Findings) -> None:
        self._cluster = cluster
        self.diary = diary
        self._findings = findings
        self._samples = 0
        self._moved_s = time.monotonic()
        self._census_s = time.monotonic()
        self._complained: set[str] = set()

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)  # until the next check
            await self.look()

    async def look(self) -> None:
        now = time.monotonic()
        statuses = await ask_all(self._cluster.current)
        samples = max((s.samples_total for s in statuses.values() if s is not None), default=0)
        if samples > self._samples:
            self._samples, self._moved_s = samples, now
        elif now - self._moved_s > STANDSTILL_S:
            self._cluster.failed(f"nobody has trained for {now - self._moved_s:.0f} s, at {samples} samples")
            self._moved_s = now
        for life in self._cluster.current:
            if not life.alive and not life.expected_end and life.exit_code != 0 and str(life) not in self._complained:
                self._complained.add(str(life))
                self._cluster.failed(f"{life} ended by itself with {life.exit_code}: {life.errors()}")
        if now - self._census_s > CENSUS_S:
            self._census_s = now
            self._findings.hung |= await hung_tasks([life for life in self._cluster.current if life.alive])
            self._report(statuses.values())

    def _report(self, statuses: Any) -> None:
        up = [s for s in statuses if s is not None]
        losses = [s.loss for s in up if not math.isnan(s.loss)]
        mean = sum(losses) / len(losses) if losses else math.nan
        target = self._cluster.plan.samples
        self.diary.say(f"      {len(up)} nodes answer, {self._samples} of {target} samples, loss {mean:.3f}")


async def run_suite(plan: ChaosPlan) -> dict[str, Any]:
    """Run the suite once; return the results, with `passed` and the reasons against it.

    Raises `TooManyFaultsError`, before anything is started or deleted, if the faults do not fit into the time.
    """
    diary = EventLog()
    mark = Mark()
    hosts = make_hosts(plan.nodes, mark)
    try:
        schedule = _schedule(plan, hosts)
        cluster = Cluster(plan, hosts, mark, diary.say)
        try:
            return await _run(plan, schedule, cluster, diary)
        finally:
            cluster.close()
    finally:
        hosts.close()


def _schedule(plan: ChaosPlan, hosts: Hosts) -> Schedule:
    kinds = possible_kinds(can_cut=hosts.can_cut, can_lose=hosts.can_lose)
    if plan.set_backs:
        return ()
    if plan.faults is not None:
        return draw_exactly(plan.faults, plan.seed, plan.nodes, plan.fault_s, kinds)
    schedule = draw_schedule(plan.seed, plan.nodes, plan.fault_s, kinds)
    return with_rank_faults(schedule, plan.seed, plan.ranked, plan.ranks, plan.fault_s) if plan.ranked else schedule


async def _run(plan: ChaosPlan, schedule: Schedule, cluster: Cluster, diary: EventLog) -> dict[str, Any]:
    if plan.ranked:
        diary.say(f"nodes {', '.join(map(str, plan.ranked))} have {plan.ranks} ranks, the first by fully_shard")
    kinds = possible_kinds(can_cut=cluster.hosts.can_cut, can_lose=cluster.hosts.can_lose)
    left_out = [kind.value for kind in FaultKind if kind not in {*kinds, *OF_RANKS}]
    diary.say(f"{plan.nodes} nodes on {cluster.hosts.kind} hosts, seed {plan.seed}; left out: {left_out or 'nothing'}")
    for fault in schedule:
        diary.say(f"plan  {fault.at_s:6.1f} s {fault}")
    findings, conductor = Findings(), Conductor(cluster, diary.say)
    set_backs = SetBacks(cluster, conductor, diary.say)
    try:
        await cluster.start_all(START_LIMIT_S)
        watcher = Watcher(cluster, diary, findings)
        if plan.set_backs:
            await set_backs.play()
        if plan.faults == 0 or plan.set_backs:
            await _train_undisturbed(cluster, watcher, findings, diary)
        else:
            cluster.set_pace(0.0, FAULT_FRACTION, plan.fault_s)
            diary.say("all nodes train; the faults begin")
            await _hurt(cluster, conductor, watcher, schedule)
            await _heal(cluster, conductor, findings, diary)
            await _finish(cluster, diary, plan.tail_s + FINISH_LIMIT_S)
    except ChaosFailure as failure:
        cluster.failed(str(failure))
    result = judge(cluster, findings, conductor.counts)
    result |= set_backs.judge() if plan.set_backs else {}
    result |= {
        "left_out": left_out,
        "keys_replaced": cluster.keys.replaced,
        "trains_after_s_max": round(max(conductor.training_s, default=0.0), 2),
        "reasons": cluster.reasons,
        "passed": not cluster.reasons,
    }
    return result


async def _train_undisturbed(cluster: Cluster, watcher: Watcher, findings: Findings, diary: EventLog) -> None:
    findings.converge_s, views = await agree(cluster, time.monotonic(), VIEW_LIMIT_S)
    findings.views = len(views)
    cluster.set_pace(0.0, 1.0, 0.0)
    diary.say("all nodes train, undisturbed")
    await _beside(_finish(cluster, diary, UNDISTURBED_LIMIT_S), watcher.watch())


async def _hurt(cluster: Cluster, conductor: Conductor, watcher: Watcher, schedule: Schedule) -> None:
    await _beside(conductor.play(schedule), watcher.watch(), cluster.keys.keep_replacing(watcher.diary.say))


async def _beside(work: Awaitable[None], *endless: Coroutine[Any, Any, None]) -> None:
    """Wait for `work`, and meanwhile run `endless`; raises the errors of both."""
    beside = [asyncio.create_task(each) for each in endless]
    try:
        await work
    finally:
        for task in beside:
            task.cancel()
        ended = await asyncio.gather(*beside, return_exceptions=True)
    for error in ended:
        if isinstance(error, Exception):
            raise error


async def _heal(cluster: Cluster, conductor: Conductor, findings: Findings, diary: EventLog) -> None:
    """Check that everything recovers after the last fault."""
    diary.say("the last fault is over")
    findings.converge_s, views = await agree(cluster, conductor.last_end_s, VIEW_LIMIT_S)
    findings.views = len(views)
    if findings.converge_s is None:
        for life, status in (await ask_all(cluster.current)).items():
            members = "nothing" if status is None else ", ".join(sorted(str(e.member) for e in status.members))
            diary.say(f"      {life} believes: {members}")
    else:
        diary.say(f"one view {findings.converge_s:.1f} s after the last fault")
    await conductor.recovered()
    diary.say("a last storm: exchanges of all nodes are broken")
    await conductor.carry_out(final_reset(cluster.plan.nodes))
    storm_end_s = conductor.last_end_s
    findings.unreconciled_live += await reconcile(cluster)
    findings.consensus = consensus_distance(await ask_all(cluster.current))
    quiet_s = cluster.plan.quiet_s
    diary.say(f"the models are {findings.consensus:.2e} apart; {quiet_s:g} s without faults show what hangs")
    await asyncio.sleep(storm_end_s + quiet_s - time.monotonic())  # tasks that hang are recognized by their age
    findings.hung |= await stuck_tasks([life for life in cluster.current if life.alive], storm_end_s)
    diary.say(f"{len(findings.hung)} tasks hang; the nodes train to the target")
    cluster.set_pace(FAULT_FRACTION, 1.0, cluster.plan.tail_s)


async def _finish(cluster: Cluster, diary: EventLog, limit_s: float) -> None:
    deadline = time.monotonic() + limit_s
    for life in cluster.current:
        code = await cluster.ended(life, max(1.0, deadline - time.monotonic()))
        if code != 0:
            cluster.failed(f"{life} finished with exit code {code}: {life.errors()}")
    diary.say("all nodes have ended")
