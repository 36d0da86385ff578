"""Run a schedule of faults on whole nodes in this process, and judge the run as the suite judges real processes."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import numpy as np
import torch

import adpsgd_node
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.ids import Address, NodeId
from chaos.census import QUIET_S, TaskAges
from chaos.conductor import crossing
from chaos.fault import CUTTING, DOWN, LEAST_UP, Fault, FaultKind, Schedule, final_reset
from chaos.hosts import Link
from chaos.ledger import Ledger, pair_drift, total_drift
from chaos.recorder import Recorder, recording
from lifecycle.machine import Machine, owned, virtual_machine
from lifecycle.memory_life import MemoryLife
from support.exact_view import exact_view
from support.memory_net.fault import LinkFault
from support.memory_net.network import MemoryNetwork

__all__ = ["TWIN_KINDS", "TwinResult", "run_twins"]

_NOT_IN_MEMORY = (FaultKind.FULL_DISK, FaultKind.KILL_RANK, FaultKind.STOP_RANK)
TWIN_KINDS = tuple(kind for kind in FaultKind if kind not in _NOT_IN_MEMORY)
"""All kinds but those of disks and ranks, which need real processes."""

TWIN_DOWN = DOWN | {FaultKind.CLOCK_STEP}
"""A clock step also restarts the node, because a boot number depends on the clock."""

ELEMENTS = 8192
BATCH = 32
STEP_S = 0.2
RATE = 0.05
NOISE = 0.1
SEEDS = 3
POLL_S = 0.05
START_LIMIT_S = 30.0
TRAINS_AGAIN_LIMIT_S = 60.0
VIEW_LIMIT_S = 10.0
SETTLE_LIMIT_S = 20.0
DRAIN_S = 10.0
FINISH_LIMIT_S = 120.0
MAIN_TASK = "twin run"
RESET_EVERY_S = 0.3
BASE = LinkFault(delay_min_s=0.002, delay_max_s=0.02, stream_reset=0.002)
"""Every link has delays, and breaks some streams in the middle of an exchange."""

OPTIONS: dict[str, object] = {
    "run": "twin",
    "membership": "local",
    "join_timeout_s": 0,
    "chunk_bytes": 4096,
    "window": 2,
    "exchanges_per_step": 0.5,
    "checkpoint_interval_s": 0,
    "cold_start_timeout_s": 5,
    "drain_timeout_s": DRAIN_S,
    "max_restarts": 100,
    "tolerance": 1e-3,
}


@dataclass
class TwinResult:
    """Results of a run. `problems`: everything that is wrong; empty if all is well."""

    problems: list[str] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)
    outcomes: Counter[str] = field(default_factory=Counter)
    settled: Counter[str] = field(default_factory=Counter)
    mass_drift: float = 0.0
    error: float = 1.0
    """Largest relative distance of a node's model from the optimum."""
    apart: float = 1.0
    """Largest relative distance of two nodes' models."""


class Twin(MemoryLife):
    """One life of a node."""

    stopped = False
    """Whether its script stands still."""

    @property
    def node(self) -> DaemonNode:
        return self.app._node  # type: ignore[union-attr]

    @property
    def identity(self) -> NodeId:
        return self.node.session.identity

    @property
    def training(self) -> bool:
        return self.code is None and self.phase == Phase.TRAINING.name and self.node.link is not None

    def live_view(self) -> frozenset[NodeId]:
        """Return the lives that this node lists as alive, itself included."""
        members = self.node.session.membership.swim.members()
        return frozenset(member.id for member in members if member.state is MemberState.ALIVE)

    def beliefs(self) -> str:
        return ", ".join(sorted(str(member) for member in self.node.session.membership.swim.members()))


class SimulatedRun:
    """One run of `count` nodes."""

    def __init__(self, machine: Machine, count: int, seed: int, samples: int) -> None:
        self.result = TwinResult()
        self.recorders: dict[NodeId, Recorder] = {}
        self._machine = machine
        self._network = machine.network
        self._samples = samples
        self._optimum = torch.randn(ELEMENTS, generator=torch.Generator().manual_seed(0))
        self._noise = torch.Generator().manual_seed(seed)
        self._names = [f"node-{index}" for index in range(count)]
        self._addresses = [Address(f"127.0.0.1:{7400 + index}") for index in range(count)]
        self._twins: list[Twin] = []
        self._held = [asyncio.Lock() for _ in self._names]
        self._links = asyncio.Lock()
        self._cut: set[Link] = set()
        self._clocks_s = [0.0 for _ in self._names]
        self._census = TaskAges()
        self._moves = 0

    async def run(self, schedule: Schedule) -> TwinResult:
        loop = asyncio.get_running_loop()
        self._census.install(loop)
        loop.set_task_factory(owned(loop.get_task_factory()))  # type: ignore[arg-type]
        self._network.set_fault(BASE)
        self._twins = [self._begin(host) for host in range(len(self._names))]
        await self._until(lambda: all(twin.training for twin in self._twins), START_LIMIT_S, "all to train")
        async with asyncio.TaskGroup() as group:
            begun = loop.time()
            for fault in schedule:
                await asyncio.sleep(max(0.0, begun + fault.at_s - loop.time()))  # until the fault is due
                group.create_task(self._guarded(fault), name=f"fault {fault}")
        await self._heal()
        if not self.result.problems:  # else a task that hangs would keep its node from ending for long
            await self._finish()
        self._judge()
        return self.result

    def _begin(self, host: int) -> Twin:
        name, address = self._names[host], self._addresses[host]
        seeds = ",".join(seed for seed in self._addresses[:SEEDS] if seed != address)
        options = {
            **OPTIONS,
            "samples": self._samples,
            "listen": address,
            "seeds": seeds,
            "output": self._machine.folder / name,
        }
        twin = Twin(self._machine, name, options, [__file__], main=lambda *_: self._train(twin))
        twin.clock_s = self._clocks_s[host]
        return twin

    def _train(self, twin: Twin) -> None:
        """Make noisy gradient steps towards the optimum, as a user's script."""
        weight = torch.nn.Parameter(torch.zeros(ELEMENTS))
        model = torch.nn.ParameterDict({"weight": weight})
        optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
        with adpsgd_node.join(model, optimizer, batch_size=BATCH, dataset_size=1000) as node:
            while not node.should_stop:
                while twin.stopped:
                    time.sleep(POLL_S)  # stands for SIGSTOP
                noise = NOISE * torch.randn(ELEMENTS, generator=self._noise)
                weight.grad = weight.detach() - self._optimum + noise
                optimizer.step()
                node.log(loss=float(torch.linalg.vector_norm(weight.detach() - self._optimum)))
                time.sleep(STEP_S)  # stands for computation

    async def _until(self, holds: Callable[[], object], limit_s: float, what: str | Callable[[], str]) -> bool:
        """Wait in virtual time until `holds` is true. After `limit_s`, record a problem and return False."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + limit_s
        while not holds():
            if loop.time() > deadline:
                told = what if isinstance(what, str) else what()
                self.result.problems.append(f"at {loop.time():.0f} s: waited {limit_s:g} s in vain for {told}")
                return False
            await asyncio.sleep(POLL_S)  # until the next check
        return True

    # Faults

    async def _guarded(self, fault: Fault) -> None:
        locks = [self._links] if fault.kind in CUTTING else [self._held[node] for node in fault.nodes]
        for lock in locks:
            await lock.acquire()
        try:
            if fault.kind in TWIN_DOWN:
                await self._until(lambda: self._others_train(fault), TRAINS_AGAIN_LIMIT_S, f"others than {fault.nodes}")
            await self._carrier(fault)(fault)
            self.result.faults[fault.kind.value] += 1
        finally:
            for lock in locks:
                lock.release()

    def _others_train(self, fault: Fault) -> bool:
        return sum(twin.training for host, twin in enumerate(self._twins) if host not in fault.nodes) >= LEAST_UP

    def _carrier(self, fault: Fault) -> Callable[[Fault], Awaitable[None]]:
        match fault.kind:
            case FaultKind.KILL_DAEMON | FaultKind.KILL_NODE | FaultKind.MOVE | FaultKind.CLOCK_STEP:
                return self._kill
            case FaultKind.TERMINATE:
                return self._terminate
            case FaultKind.ROLLING_RESTART:
                return self._roll
            case FaultKind.KILL_TRAINER:
                return self._kill_trainer
            case FaultKind.STOP_TRAINER:
                return self._stop_trainer
            case FaultKind.STOP_DAEMON:
                return self._isolate
            case FaultKind.RESET_STREAMS:
                return self._reset
            case FaultKind.LOSS:
                return self._lose
            case FaultKind.PARTITION:
                return lambda fault: self._without(
                    [*crossing(fault.nodes, fault.others), *crossing(fault.others, fault.nodes)], fault.seconds
                )
            case FaultKind.ONE_WAY_CUT | FaultKind.ASYMMETRIC_PARTITION:
                return lambda fault: self._without(crossing(fault.nodes, fault.others), fault.seconds)
            case _:
                raise AssertionError(f"twins have no {fault.kind}")

    async def _kill(self, fault: Fault) -> None:
        host = fault.nodes[0]
        await self._end(host)
        await asyncio.sleep(fault.seconds)  # for the duration of the fault
        if fault.kind is FaultKind.MOVE:
            self._move(host)
        self._clocks_s[host] += fault.clock_s
        await self._again(host)

    async def _end(self, host: int) -> None:
        twin = self._twins[host]
        if twin.code is not None:
            self.result.problems.append(f"{twin.identity} had ended by itself with {twin.code}")
        await twin.kill()

    def _move(self, host: int) -> None:
        with self._healed():
            self._moves += 1
            self._addresses[host] = Address(f"127.0.0.1:{7500 + self._moves}")

    async def _kill_trainer(self, fault: Fault) -> None:
        supervised = self._twins[fault.nodes[0]].supervised
        assert supervised is not None
        supervised.kill()

    async def _terminate(self, fault: Fault) -> None:
        host = fault.nodes[0]
        await self._leave(host)
        await asyncio.sleep(fault.seconds)  # for the duration of the fault
        await self._again(host)

    async def _leave(self, host: int) -> list[str]:
        """End a node as SIGTERM does; return what it could not finish."""
        twin = self._twins[host]
        twin.terminate()
        if not await twin.ended(2 * DRAIN_S):
            self.result.problems.append(f"{twin.identity} does not end")
            await twin.kill()
        elif twin.code != (0 if twin.phase == Phase.FINISHED.name else UNFINISHED_EXIT_CODE):
            self.result.problems.append(f"{twin.identity} left with {twin.code}")
        drain = None if twin.app is None else twin.app._drain
        return [] if drain is None else drain.unfinished

    async def _roll(self, fault: Fault) -> None:
        for host in fault.nodes:
            identity = self._twins[host].identity
            self.result.problems += [f"{identity} left with {what}" for what in await self._leave(host)]
            await self._again(host)

    async def _again(self, host: int) -> None:
        self._twins[host] = twin = self._begin(host)
        await self._until(lambda: twin.training, TRAINS_AGAIN_LIMIT_S, f"{twin.name} to train")

    async def _stop_trainer(self, fault: Fault) -> None:
        twin = self._twins[fault.nodes[0]]
        twin.stopped = True
        await asyncio.sleep(fault.seconds)  # for the duration of the fault
        twin.stopped = False

    async def _isolate(self, fault: Fault) -> None:
        """Block all messages: the closest simulation of a stopped process within one event loop."""
        host = fault.nodes[0]
        others = [other for other in range(len(self._names)) if other != host]
        self._twins[host].stopped = True
        async with self._links:
            await self._without([*crossing([host], others), *crossing(others, [host])], fault.seconds)
        self._twins[host].stopped = False

    async def _reset(self, fault: Fault) -> None:
        loop = asyncio.get_running_loop()
        end = loop.time() + fault.seconds
        while loop.time() < end:
            for node in fault.nodes:
                self._network.break_streams(self._addresses[node])
            await asyncio.sleep(RESET_EVERY_S)  # until the next cut

    async def _lose(self, fault: Fault) -> None:
        source, target = self._addresses[fault.nodes[0]], self._addresses[fault.others[0]]
        lossy = LinkFault(delay_max_s=0.05, call_loss=fault.part, stream_reset=fault.part / 10)
        self._network.set_fault(lossy, source, target)
        await asyncio.sleep(fault.seconds)  # for the duration of the fault
        self._network.set_fault(BASE, source, target)

    async def _without(self, links: list[Link], seconds: float) -> None:
        for source, target in links:
            self._network.cut(self._addresses[source], self._addresses[target])
        self._cut.update(links)
        await asyncio.sleep(seconds)  # for the duration of the fault
        self._cut.difference_update(links)
        for source, target in links:
            self._network.heal(self._addresses[source], self._addresses[target])

    @contextmanager
    def _healed(self) -> Iterator[None]:
        """Apply the current cuts to the new address that a node takes meanwhile."""
        for source, target in self._cut:
            self._network.heal(self._addresses[source], self._addresses[target])
        yield
        for source, target in self._cut:
            self._network.cut(self._addresses[source], self._addresses[target])

    # Afterwards

    async def _heal(self) -> None:
        loop = asyncio.get_running_loop()
        everyone = frozenset(twin.identity for twin in self._twins)
        await self._until(
            lambda: {twin.live_view() for twin in self._twins} == {everyone},
            VIEW_LIMIT_S,
            lambda: "one view: " + "; ".join(f"{twin.identity} believes {twin.beliefs()}" for twin in self._twins),
        )
        await self._reset(final_reset(len(self._twins)))
        over = loop.time()
        await self._until(lambda: not self._unsettled(), SETTLE_LIMIT_S, "settlings between living nodes")
        self.result.problems += [f"still unsettled: {pair}" for pair in self._unsettled()]
        await asyncio.sleep(over + QUIET_S - loop.time())  # tasks that hang are recognized by their age
        self.result.problems += [f"hung: {task}" for task in self._stuck(over)]

    def _stuck(self, since: float) -> list[str]:
        """Describe the nodes' tasks that started before `since`, after the last fault, and still run."""
        begun = self._census.begun_s(asyncio.get_running_loop())
        return sorted(f"{task} since {s:.0f} s" for task, s in begun.items() if s < since and not _of_suite(task))

    def _unsettled(self) -> list[str]:
        living = {twin.identity for twin in self._twins}
        recorders = [self.recorders[identity] for identity in living]
        return [f"{r.identity} with {peer}" for r in recorders for peer in r.unreconciled() if peer in living]

    async def _finish(self) -> None:
        await self._until(
            lambda: all(twin.code is not None for twin in self._twins), FINISH_LIMIT_S, "all to finish and end"
        )
        for twin in self._twins:
            if twin.code != 0 or twin.phase != Phase.FINISHED.name:
                self.result.problems.append(f"{twin.identity} is {twin.phase}, and ended with {twin.code}")
            if not await twin.node.session.engine.wait_until_quiet(0.0):
                self.result.problems.append(f"{twin.identity} ends with something unsettled")

    def _judge(self) -> None:
        result = self.result
        recorders = {twin.identity: self.recorders[twin.identity] for twin in self._twins}
        ledgers = {identity: recorder.ledger for identity, recorder in recorders.items()}
        views = [
            exact_view(recorder.model_buffer) for recorder in recorders.values() if recorder.model_buffer is not None
        ]
        norm = min(float(np.linalg.norm(view)) for view in views)
        widest, where = pair_drift(ledgers, norm)
        own = [max(r.ledger.unattributed(), r.received_error()) / norm for r in recorders.values()]
        result.mass_drift = max([widest, total_drift(ledgers, norm), *own])
        if result.mass_drift > 1e-5:
            result.problems.append(f"mass drifts by {result.mass_drift:.2e}, {where}")
        for recorder in self.recorders.values():
            result.outcomes.update(recorder.outcomes)
            result.settled.update(recorder.reconciled)
            result.problems += recorder.defects
        result.problems += self._machine.defects
        optimum = self._optimum.numpy()
        result.error = max(float(np.linalg.norm(view - optimum)) for view in views) / norm
        result.apart = max(float(np.linalg.norm(one - other)) for one in views for other in views) / norm

    async def close(self) -> None:
        for twin in self._twins:
            await twin.kill()


def run_twins(schedule: Schedule, count: int, seed: int, seconds: float) -> TwinResult:
    """Run one schedule in virtual time."""

    async def main() -> TwinResult:
        try:
            return await run.run(schedule)
        finally:
            await run.close()

    with virtual_machine(seed, MemoryNetwork(seed, keepalive_s=5.0)) as machine:
        run = SimulatedRun(machine, count, seed, samples=int(count * BATCH * (seconds + 30 + QUIET_S) / STEP_S))
        with recording(lambda recorder: run.recorders.update({recorder.identity: recorder}), lambda _: Ledger()):
            return machine.loop.run_until_complete(machine.loop.create_task(main(), name=MAIN_TASK))


def _of_suite(task: str) -> bool:
    return task.startswith(MAIN_TASK) or "MemoryLife._run" in task
