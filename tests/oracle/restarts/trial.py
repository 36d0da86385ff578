"""Run a plan's script under plain Python, and on nodes that are stopped and killed as the plan says.

A script waits at each note until the trial answers. The stops follow the notes of the node `a`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import itertools
import json
import pickle
import signal
import zipfile
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from oracle.restarts.plan import EPOCHS, Plan, Stop
from oracle.restarts.script import files
from oracle.spelling import SCRIPT
from oracle.trial import Notes

from adpsgd_node.daemon.control.admin import request_checkpoint
from adpsgd_node.errors import RemoteError, TransportError
from support.node_process import PATIENCE_S, Nodes, send_signal
from support.patience import on_clock, slowdown
from support.release_0_3 import LEAN

STEP_S = 0.08
"""How long a step takes on two nodes, so that an epoch takes a second."""
SLOW_STEP_S = 0.5
"""How long a step takes while a node is asked for something that needs further steps, such as a stop."""
CLEANED = "each-0.pt"
_HOSTS = itertools.cycle(f"127.0.0.{number}" for number in range(2, 250))
"""Each trial listens on its own address, or else another trial could take the port of a stopped node."""

Note = dict[str, Any]
Desk = dict[str, list[list[int]]]
"""The entries in each of a script's files, by the file's name."""


@dataclass(frozen=True)
class Trial:
    plan: Plan
    alone: Notes
    nodes: dict[str, Notes]
    """The notes of each node's scripts, and the trial's own: each stop, "checkpoint", "cleaned" and "exit"."""
    logs: dict[str, str]


async def run(plan: Plan, nodes: Nodes, program: Path | None = None) -> Trial:
    """program: the folder with another version of adpsgd-node to run."""
    for name, text in files(plan).items():
        (nodes.folder / name).write_text(text)
    cluster = Cluster(plan, nodes, program)
    try:
        async with cluster.listening():
            await nodes.run_alone(cluster.command("alone"))
            await cluster.train()
    finally:
        for name, notes in cluster.notes.items():
            (nodes.folder / f"{name}.jsonl").write_text("".join(json.dumps(note) + "\n" for note in notes))
    alone = cluster.notes.pop("alone")
    logs = {name: sorted(nodes.folder.glob(f"{name}-*/node.log")) for name in cluster.notes}
    return Trial(plan, alone, cluster.notes, {name: "".join(map(Path.read_text, logs[name])) for name in logs})


class Cluster:
    """The nodes of one trial, and the other end of their scripts' observers."""

    def __init__(self, plan: Plan, nodes: Nodes, program: Path | None) -> None:
        self._plan, self._nodes, self._program, self._names = plan, nodes, program, "ab"[: plan.nodes]
        self.notes: dict[str, Notes] = {name: [] for name in ("alone", *self._names)}
        self._stamps = itertools.count()
        self._addresses = dict.fromkeys(self._names, f"{next(_HOSTS)}:0")
        self._stops, self._passed = list(plan.stops), 0
        self._is_armed = True
        """Whether the notes of `a` count toward the next stop."""
        self._held: set[str] = set()
        """The nodes whose scripts get no answer."""
        self._waiting: dict[str, asyncio.StreamWriter] = {}
        """The connection of each script that waits for an answer."""
        self._stopping: set[str] = set()
        self._returning = set(self._names)
        """The nodes whose scripts have made no real step since their last stop."""
        self._to_miss = 0
        self._checkpoints: dict[str, asyncio.Task[None]] = {}
        self._listeners: list[asyncio.Task[None]] = []

    def command(self, name: str) -> list[str]:
        desk = self._desk(name)
        resumes = self._plan.resumes == "by flag" and (desk / "last.pt").exists()
        return [str(self._nodes.folder / SCRIPT), str(desk), str(self._nodes.runtime / name), *["--resume"] * resumes]

    def _desk(self, name: str) -> Path:
        return self._nodes.folder / "files" / name

    def _final_model(self, name: str) -> str:
        """Return a digest of the run's model file; empty if the node has none."""
        path = self._nodes.folder / "out" / name / "model.safetensors"
        return hashlib.sha256(path.read_bytes()).hexdigest() if path.exists() else ""

    def _script_target(self, name: str) -> int | None:
        """Return the samples that the node has stored as the length of its script's loop; None without that file."""
        path = self._nodes.folder / "out" / name / "run.json"
        return json.loads(path.read_text()).get("script_target") if path.exists() else None

    # Answering scripts

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        def accept(name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._listeners.append(asyncio.create_task(self._listen(name, reader, writer)))

        servers = []
        for name in self.notes:
            self._desk(name).mkdir(parents=True)
            servers.append(await asyncio.start_unix_server(functools.partial(accept, name), self._nodes.runtime / name))
        try:
            yield
        finally:
            for server in servers:
                server.close()
            for task in (*self._listeners, *self._checkpoints.values()):
                task.cancel()

    async def _listen(self, name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the notes of one start of a script."""
        epoch = None
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):  # the script was killed
            while (line := await reader.readline()) and not writer.is_closing():
                note = self._note(name, **json.loads(line))
                self._waiting[name] = writer
                if name != "alone":
                    if note["point"] == "step" and note["epoch"] != epoch:
                        epoch, note["files"] = note["epoch"], read_desk(self._desk(name))
                    elif note["point"] == "training ends":
                        note["files"] = read_desk(self._desk(name))
                    elif note["point"] == "start":
                        note["model"] = self._final_model(name)
                    await self._delay(name, note)
                if not writer.is_closing():
                    if self._waiting.get(name) is writer:  # else a stop has ended this script, and the next one waits
                        del self._waiting[name]
                    writer.write(b"%d\n" % note["stamp"])

    def _note(self, name: str, point: str, epoch: int = -1, **values: object) -> Note:
        self.notes[name].append({"point": point, "epoch": epoch, "stamp": next(self._stamps), **values})
        return self.notes[name][-1]

    async def _delay(self, name: str, note: Note) -> None:
        """Return when the script may go on."""
        if name == "a" and self._stop_is_due(note):
            self._is_armed, self._passed = False, 0
            self._held.add(name)
        elif note["point"] == "step":
            self._returning -= {name} - self._stopping
            await self._pace(name, note)
        await _until(lambda: name not in self._held)

    def _stop_is_due(self, note: Note) -> bool:
        if not (self._is_armed and self._stops) or note["point"] == "start":
            return False
        stop = self._stops[0]
        if note["fold"] < stop.fold:
            return False
        self._passed += stop.epoch is None or (note["epoch"], note["point"]) == (stop.epoch, stop.point)
        is_overdue = note["point"] == "step" and (stop.epoch is None or note["epoch"] > stop.epoch)
        return self._passed > stop.passed or is_overdue

    async def _pace(self, name: str, note: Note) -> None:
        """Let a step take as long as the trial needs."""
        at = self._plan.checkpoint_at
        if at is not None and note["epoch"] >= at and name not in self._checkpoints and not self._stopping:
            self._checkpoints[name] = asyncio.create_task(self._checkpoint(name, note))
        await asyncio.sleep(STEP_S * (self._plan.nodes - 1) * slowdown() ** 0.5)
        self._to_miss -= 1

        def is_free() -> bool:
            is_asked = name in self._stopping or (name in self._checkpoints and not self._checkpoints[name].done())
            return not is_asked and (not self._returning or self._to_miss > 0)

        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(_until(is_free), SLOW_STEP_S * slowdown())

    async def _checkpoint(self, name: str, step: Note) -> None:
        with contextlib.suppress(RemoteError, TransportError):  # the node was stopped first
            await request_checkpoint(self._nodes.started[name].socket, on_clock(PATIENCE_S))
            self._note(name, "checkpoint", asked_at=step["stamp"])

    # Stopping and starting nodes

    async def train(self) -> None:
        await self._start(self._names)
        while self._stops:
            await self._wait(lambda: not self._is_armed or self._has_ended("a"), "the point of its stop")
            if self._is_armed:
                break
            await self._interrupt(self._stops.pop(0))
        await self._wait(lambda: all(map(self._has_ended, self._names)), "the end of the run")
        for name in self._names:
            code = await self._nodes.started[name].ended()
            results = {"model": self._final_model(name), "target": self._script_target(name)}
            self._note(name, "exit", EPOCHS, code=code, files=read_desk(self._desk(name)), **results)

    async def _interrupt(self, stop: Stop) -> None:
        names = self._names if stop.of_all else "a"
        self._returning |= set(names)
        self._stopping = set(names)
        await (self._stop(names) if stop.how == "stopped" else self._kill(names, stop))
        self._stopping = set()
        is_first = stop is self._plan.stops[0] and not stop.fold
        if self._plan.cleans and is_first and "each" in self._plan.outputs:
            (self._desk("a") / CLEANED).unlink(missing_ok=True)
            self._note("a", "cleaned")
        self._held |= set(names)
        self._is_armed, self._to_miss = True, stop.missed
        # The other node leaves two epochs for the one that returns.
        await self._wait(lambda: self._to_miss <= 0 or self.notes["b"][-1]["epoch"] >= EPOCHS - 2, "the steps of b")
        self._to_miss = 0
        await self._start("" if stop.how == "script killed" else names)

    async def _stop(self, names: str) -> None:
        for name in names:
            self._nodes.started[name].signal(signal.SIGTERM)
        await asyncio.sleep(0.1 * slowdown())  # so that the script usually gets the request at its point
        self._held.clear()
        for name in names:
            self._note(name, "stopped", code=await self._nodes.started[name].ended())

    async def _kill(self, names: str, stop: Stop) -> None:
        self._held |= set(names)
        # A kill in the middle of the script's own write would damage that file under plain Python, too.
        await self._wait(lambda: all(name in self._waiting or not self._is_writing(name) for name in names), "a note")
        if stop.delay_s and not self._is_writing("a"):
            self._waiting["a"].write(b"0\n")
            await asyncio.sleep(stop.delay_s)
        for name in names:
            if stop.how == "node killed":
                self._nodes.started[name].signal(signal.SIGKILL)
            send_signal(next(note["pid"] for note in reversed(self.notes[name]) if "pid" in note), signal.SIGKILL)
            if name in self._waiting:
                self._waiting.pop(name).close()
            self._note(name, stop.how)
        for name in names * (stop.how == "node killed"):
            await self._nodes.started[name].ended()

    def _is_writing(self, name: str) -> bool:
        last = next(note for note in reversed(self.notes[name]) if note["point"] != "checkpoint")
        return last["point"] in ("pass ends", "wrote", "saves")

    async def _start(self, names: str) -> None:
        """Start these nodes, and let the scripts go on once all of them run."""
        self._held |= set(names)
        for name in names:
            self._waiting.pop(name, None)
            options = ["--auto", f"--output={self._nodes.folder / 'out' / name}", f"--listen={self._addresses[name]}"]
            options += ["--checkpoint-interval=0", "--max-slowdown=100"]
            # Earlier releases always replay.
            options += [option for option in self._plan.options if not (self._program and option == "--replay-epochs")]
            others = [other for other in self._nodes.started if other != name and not self._has_ended(other)]
            node = self._nodes.start(
                name,
                *options,
                script=self.command(name),
                seeds=[self._addresses[other] for other in others],
                environment=self._program and {"PYTHONPATH": f"{self._program}:{LEAN}"},
            )
            await self._wait(lambda name=name: name in self._waiting or self._has_ended(name), "its script's start")
            if self._plan.nodes > 1 and self._addresses[name].endswith(":0"):
                self._addresses[name] = (await node.up()).self_member.address
        self._held.clear()

    def _has_ended(self, name: str) -> bool:
        return self._nodes.started[name].process.poll() is not None

    async def _wait(self, holds: Callable[[], object], what: str) -> None:
        await self._nodes.started["a"].until(holds, what, 2 * PATIENCE_S)


async def _until(holds: Callable[[], object]) -> None:
    while not holds():
        await asyncio.sleep(0.03)  # until the next check


def read_desk(folder: Path) -> Desk:
    """Return the entries of a script's files. A damaged file has none."""
    desk: Desk = {}
    for path in sorted(path for path in folder.iterdir() if path.is_file()):
        desk[path.name] = []
        with contextlib.suppress(ValueError, zipfile.BadZipFile):
            if ".log" in path.name:
                desk[path.name] = [json.loads(line) for line in path.read_text().splitlines()]
            else:
                with zipfile.ZipFile(path) as archive, archive.open(archive.namelist()[0]) as data:
                    desk[path.name] = [_WithoutTensors(data).load()["entry"]]
    return desk


class _WithoutTensors(pickle.Unpickler):
    """Reads the plain data in a file of `torch.save`, which spares this process the import of torch."""

    def find_class(self, module: str, name: str) -> Any:
        return super().find_class(module, name) if module == "collections" else lambda *_: None

    def persistent_load(self, _: object) -> None:
        return None
