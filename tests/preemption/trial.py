"""Act as a launcher of spot machines: run a plan's script on real nodes, and let the plan's events happen to them.

Each script waits at each of its notes until the trial answers. So a busy machine neither moves an event, nor ends the
run while a node starts. Only one script at a time uses its files, and none is killed meanwhile: either would damage the
files under plain Python, too.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import json
import random
import signal
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from adpsgd_node.daemon.control.admin import request_checkpoint
from adpsgd_node.errors import RemoteError, TransportError
from preemption.host import HOST
from preemption.plan import Event, Plan
from preemption.script import EPOCHS, SOCKET_VARIABLE, source
from support.fork_server import Forked
from support.node_process import PATIENCE_S, Nodes, send_signal
from support.patience import on_clock, patiently, slowdown

POLL_S = 0.03
SLOW_STEP_S = 0.3
"""How long a step takes while another node joins or leaves, for which it may need further steps of its peers."""
LAST_EVENT_EPOCH = EPOCHS - 2
"""The epoch from which on machines only return, so that these still find a running peer."""
MODEL_MISSING, MAX_RETRIES = 15, 3
"""The exit code of a node that has waited in vain for the one with the checkpoint, and how often a trial accepts it."""
OPTIONS = ("--http=127.0.0.1:0", "--membership=local", "--cold-start-timeout=2", "--max-slowdown=100")
"""What the manual's command lacks: short waits, and exchanges although other trials keep the processors busy."""


@dataclass(frozen=True, slots=True)
class Saved:
    """A best model that a script has reported."""

    loss: float
    epoch: int
    start: str
    weights: bytes


@dataclass(eq=False, slots=True)
class Machine:
    volume: Path
    host: str
    address: str


@dataclass(eq=False, slots=True)
class Start:
    """One run of the command on a machine."""

    name: str
    """Also that of the folder with its log."""
    machine: Machine
    process: Forked
    script_pid: int = 0
    has_trained: bool = False
    ending: signal.Signals | None = None
    """The signal with which the trial has ended it."""
    is_held: bool = False

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None


@dataclass(slots=True)
class Outcome:
    volumes: list[Path] = field(default_factory=list)
    """Also those of removed machines."""
    starts: list[Start] = field(default_factory=list)
    last_starts: list[Start] = field(default_factory=list)
    """Those of the machines that were to finish the run."""
    saved: list[Saved] = field(default_factory=list)
    events: int = 0
    """The events of the plan that have come before the run's end."""
    history: list[str] = field(default_factory=list)
    unfinished: str = ""
    """What the trial has waited for in vain."""


class Trial:
    """The machines of one plan, and the other end of their scripts' notes."""

    def __init__(self, plan: Plan, nodes: Nodes) -> None:
        self._plan, self._nodes, self._outcome = plan, nodes, Outcome()
        self._present = self._outcome.last_starts
        self._hosts = itertools.count()
        # With addresses of its own, no other trial takes the port of a stopped node.
        self._network = f"127.{random.randint(1, 254)}.{random.randint(0, 255)}"
        self._awaited: tuple[Start, int] | None = None
        """The start that sets the next event off, and its notes until then."""
        self._is_asking = False
        """Whether a node is asked for a checkpoint."""
        self._files = asyncio.Lock()
        self._trained_steps = self._epoch = self._retries = 0
        self._servers: list[asyncio.Server] = []
        self._listeners: list[asyncio.Task[None]] = []

    async def run(self) -> Outcome:
        try:
            await self._make_key()
            await self._start([self._new_machine() for _ in range(self._plan.machines)])
            for event in self._plan.events:
                if not await self._reach(event):
                    break
                await self._apply(event)
                self._outcome.events += 1
            self._release()
            await self._wait(lambda: not any(start.is_running for start in self._present), "the end of the run")
        except TimeoutError as error:
            self._outcome.unfinished = str(error)
        finally:
            for server in self._servers:
                server.close()
            for task in self._listeners:
                task.cancel()
        return self._outcome

    # Events

    async def _reach(self, event: Event) -> bool:
        """Wait until a script is held at the event's note; return False if the run, or that node, ends first."""
        self._awaited = self._present[event.machine], event.after
        self._release()

        def has_ended() -> bool:
            return self._epoch >= LAST_EVENT_EPOCH or not self._present[event.machine].is_running

        await self._wait(lambda: self._awaited is None or has_ended(), f"the event {event}")
        self._awaited = None
        return not has_ended()

    async def _apply(self, event: Event) -> None:
        if event.kind == "add":
            await self._start([self._new_machine()])
            return
        hit = list(self._present) if event.hits_all else [self._present[event.machine]]
        if event.kind == "remove" and not self._plan.shares_volume:
            await self._keep_model_beyond(hit[0])
        await (self._kill(hit) if event.kills else self._stop(hit))
        self._present[:] = [start for start in self._present if start not in hit]
        if event.kind == "remove":
            return
        enough = self._trained_steps + event.missed_steps

        def has_missed_enough() -> bool:
            is_over = self._epoch >= LAST_EVENT_EPOCH or not any(start.is_running for start in self._present)
            return self._trained_steps >= enough or is_over

        await self._wait(has_missed_enough, "the steps of the other machines")
        renames = event.kind == "rename"
        await self._start([self._new_machine(start.machine.volume) if renames else start.machine for start in hit])

    async def _keep_model_beyond(self, leaver: Start) -> None:
        """Have another machine write a checkpoint, as a run whose only checkpoint is gone rightly refuses to go on."""
        leaver.is_held, self._is_asking = False, True
        stayer = next(start for start in self._present if start is not leaver)
        await self._wait(lambda: stayer.has_trained or not stayer.is_running, f"a step of {stayer.name}")
        for path in (self._nodes.runtime / stayer.name).rglob("*.sock"):
            with contextlib.suppress(RemoteError, TransportError):  # the run has ended
                await request_checkpoint(path, on_clock(PATIENCE_S))
        self._is_asking = False

    async def _kill(self, starts: Sequence[Start]) -> None:
        async with self._files:
            for start in starts:
                self._signal(start, signal.SIGKILL)
                if start.script_pid:
                    send_signal(start.script_pid, signal.SIGKILL)
        await self._wait(lambda: not any(start.is_running for start in starts), "the end of the killed nodes")

    async def _stop(self, starts: Sequence[Start]) -> None:
        for start in starts:
            self._signal(start, signal.SIGTERM)
        await self._wait(lambda: not any(start.is_running for start in starts), "the end of the stopped nodes")

    def _signal(self, start: Start, number: signal.Signals) -> None:
        if start.is_running:
            start.ending, start.is_held = number, False
            start.process.send_signal(number)
            self._outcome.history.append(f"{start.name} gets {number.name} in the run's epoch {self._epoch}")

    def _release(self) -> None:
        for start in self._present:
            start.is_held = False

    async def _wait(self, holds: Callable[[], object], what: str) -> None:
        try:
            async with patiently(PATIENCE_S):
                while await self._retry_missing_model() or not holds():
                    await asyncio.sleep(POLL_S)  # until the next check
        except TimeoutError:
            raise TimeoutError(what) from None

    # Starting machines

    async def _make_key(self) -> None:
        words = [HOST, "laptop", str(self._nodes.folder), "key", "new", "run.key"]
        process = self._nodes.fork_daemon(words, ["adpsgd_node"], self._nodes.folder, {})
        await self._wait(lambda: process.poll() is not None, "the key")

    def _new_machine(self, volume: Path | None = None) -> Machine:
        """Return a machine with a new host name and address. volume: that of the machine which it replaces."""
        number = next(self._hosts)
        volume = volume or self._nodes.folder / f"volume-{0 if self._plan.shares_volume else number}"
        if not volume.exists():
            volume.mkdir()
            (volume / "train.py").write_text(source(self._plan.save, resumes=self._plan.resumes))
            (volume / "run.key").touch(0o600)
            (volume / "run.key").write_bytes((self._nodes.folder / "run.key").read_bytes())
            self._outcome.volumes.append(volume)
        with socket.create_server((f"{self._network}.{number + 1}", 0)) as probe:
            return Machine(volume, f"host-{number}", "{}:{}".format(*probe.getsockname()))

    async def _start(self, machines: Sequence[Machine]) -> None:
        """Run the manual's command on these machines, with the addresses of all that the launcher has."""
        seeds = [machine.address for machine in (*(start.machine for start in self._present), *machines)]
        for machine in machines:
            self._present.append(await self._launch(machine, seeds))

    async def _launch(self, machine: Machine, seeds: Sequence[str]) -> Start:
        name = f"{len(self._outcome.starts)}-{machine.host}"
        runtime, logs = self._nodes.runtime / name, self._nodes.folder / name
        runtime.mkdir()
        logs.mkdir()
        words = [HOST, machine.host, str(machine.volume), "up", "--auto", "--allow-finished", "--key-file=run.key"]
        words += [f"--listen={machine.address}", f"--seeds={','.join(seeds)}"]
        words += [*OPTIONS, *self._plan.options, "train.py"]
        variables = {"XDG_RUNTIME_DIR": str(runtime), SOCKET_VARIABLE: str(runtime / "notes")}
        listening = socket.create_server(variables[SOCKET_VARIABLE], family=socket.AF_UNIX)
        start = Start(name, machine, self._nodes.fork_daemon(words, ["adpsgd_node"], logs, variables))
        self._outcome.starts.append(start)
        self._outcome.history.append(f"{name} starts on {machine.volume.name} in the run's epoch {self._epoch}")
        self._servers.append(await asyncio.start_unix_server(functools.partial(self._accept, start), sock=listening))
        return start

    async def _retry_missing_model(self) -> bool:
        """Start a node again that has given up too early, as the waits are short; return whether there was one."""
        for place, start in enumerate(self._present):
            if start.process.poll() == MODEL_MISSING and start.ending is None and self._retries < MAX_RETRIES:
                self._retries += 1
                self._present[place] = await self._launch(start.machine, [one.machine.address for one in self._present])
                if self._awaited is not None and self._awaited[0] is start:
                    self._awaited = self._present[place], self._awaited[1]
                return True
        return False

    # Answering scripts

    def _accept(self, start: Start, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._listeners.append(asyncio.create_task(self._listen(start, reader, writer)))

    async def _listen(self, start: Start, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the notes of one script until it ends."""
        async with contextlib.AsyncExitStack() as turn:
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):  # the script was killed
                while line := await reader.readline():
                    note = json.loads(line)
                    self._record(start, note)
                    if note["point"] == "files begin":
                        await turn.enter_async_context(self._files)
                    elif note["point"] == "files end":
                        await turn.aclose()
                    if note["point"] in ("step", "files end"):
                        await self._pace(start, note)
                    if start.ending is signal.SIGKILL:
                        break
                    writer.write(b"\n")
        start.script_pid = 0

    def _record(self, start: Start, note: dict[str, Any]) -> None:
        if note["point"] == "start":
            start.script_pid = note["pid"]
        elif note["point"] == "saved":
            self._outcome.saved.append(Saved(note["loss"], note["epoch"], start.name, bytes.fromhex(note["weights"])))
            kind = "" if start.has_trained else ", before it has trained"
            self._outcome.history.append(f"{start.name} saves {note['loss']:.4f} in its epoch {note['epoch']}{kind}")
        elif note["point"] == "step" and note["trained"]:
            start.has_trained, self._epoch = True, note["epoch"]
            self._trained_steps += 1

    async def _pace(self, start: Start, note: dict[str, Any]) -> None:
        """Return when a script may go on."""
        if self._awaited is not None and self._awaited[0] is start:
            notes_left = self._awaited[1] - 1
            self._awaited = (start, notes_left) if notes_left else None
            start.is_held = not notes_left
        loop_time = asyncio.get_running_loop().time
        began = loop_time()
        while start.is_held or (note.get("trained") and self._must_wait(start, loop_time() - began)):
            await asyncio.sleep(POLL_S)  # until the next check

    def _must_wait(self, start: Start, waited_s: float) -> bool:
        """Return whether a script's next step must wait, so that the run does not end while a node comes or goes."""
        running = [one for one in self._present if one.is_running]
        arriving = [one for one in running if not one.has_trained]
        if start.ending is None and any(not one.script_pid and one.ending is None for one in arriving):
            return True
        is_changing = arriving or self._is_asking or any(one.ending is not None for one in running)
        return bool(is_changing) and waited_s < SLOW_STEP_S * slowdown() ** 0.5
