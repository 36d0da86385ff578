"""Run real nodes for a test: each is a process with `adpsgd-node up`, and none outlives the test."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.daemon.control.admin import request_target
from adpsgd_node.daemon.control.node_files import socket_path
from adpsgd_node.errors import TransportError
from adpsgd_node.ids import RELEASE
from adpsgd_node.model_buffer import Layout, SharedModelBuffer, TensorSpec
from adpsgd_node.net.admin import AdminMethod, ask_admin
from adpsgd_node.wire.admin import STATUS_REQUEST, Status, decode_status
from adpsgd_node.wire.commands import TargetChange
from adpsgd_node.wire.v1 import admin_pb2
from support import forked_daemon, numpy_trainer
from support.fork_server import DELAY, Forked, ForkServer
from support.forked_script import MARK
from support.patience import on_clock, patiently

TRAINER = Path(numpy_trainer.__file__)
COMMAND = str(Path(sys.executable).with_name("adpsgd-node"))
AS_IN_A_TERMINAL = ("env", "--default-signal=INT,HUP")
"""A suite that runs in the background ignores SIGINT, and under nohup SIGHUP. Its children would inherit that."""

SLOW_IMPORTS = {
    "adpsgd_node": "adpsgd_node.trainer.join",
    "torch": "torch.distributed.run",
    "import fully_shard": "torch.distributed.fsdp",
    "import DistributedDataParallel": "torch._dynamo.utils",
    "from transformers": "transformers.trainer",
    "from lightning": "lightning.pytorch",
    "from accelerate": "accelerate",
}
"""What a script names, and the module that it then imports."""
PATIENCE_S = 60.0
"""Limit of every wait, in seconds of a machine that is not busy; see `support.patience`."""
POLL_EVERY_S = 0.1
ASK_LIMIT_S = 5.0
COMM_LENGTH = 15
"""Most bytes that the kernel keeps of a process's name."""


@dataclass(slots=True, eq=False)
class NodeProcess:
    """One process with `adpsgd-node up`, its files and its status."""

    name: str
    run: str
    folder: Path
    """Contains its log, its script's log and its output."""
    runtime: Path
    process: subprocess.Popen[bytes] | Forked
    model_buffers: list[SharedModelBuffer] = field(default_factory=list)

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def socket(self) -> Path:
        return socket_path(self.runtime / "adpsgd-node", self.run, self.name)

    @property
    def model(self) -> Path:
        return self.folder / "out" / "model.safetensors"

    def script_warnings(self) -> list[str]:
        """Return the lines with warnings of the script's process: those that the daemon logs, and Python's own."""
        lines = self.text().splitlines()
        return [line for line in lines if "Warning" in line or (" WARNING " in line and " from-script: " in line)]

    def text(self) -> str:
        """Return everything that daemon and script have written to stdout and stderr."""
        return (self.folder / "node.log").read_text(errors="replace")

    def last_error(self) -> str:
        """Return the last line in which the node, not its script, reports an error."""
        lines = [line for line in self.text().splitlines() if " ERROR " in line or line.startswith("adpsgd-node: ")]
        return lines[-1] if lines else ""

    def script_log(self) -> list[dict[str, Any]]:
        """Return what its numpy trainer has logged."""
        return numpy_trainer.read_log(self.folder / "script.jsonl")

    def events(self, event: str) -> list[dict[str, Any]]:
        return [entry for entry in self.script_log() if entry["event"] == event]

    async def status(self) -> Status:
        """Return the status, also that of a node of an earlier release, which `fetch_status` refuses."""
        answer = await ask_admin(self.socket, AdminMethod.STATUS, STATUS_REQUEST, on_clock(ASK_LIMIT_S))
        message = admin_pb2.StatusResponse.FromString(answer)
        message.version = RELEASE
        return decode_status(message.SerializeToString())

    async def wait_for(self, holds: Callable[[Status], object], what: str = "the condition") -> Status:
        """Wait until `holds` is true for the node's status, and return it; a failure shows the last status."""
        last: object = "no status yet"
        try:
            async with patiently(PATIENCE_S):
                while True:
                    if self.process.poll() is not None:
                        raise AssertionError(f"{self.name} ended with {self.process.returncode}:\n{self.text()}")
                    with contextlib.suppress(TransportError):  # it does not answer yet
                        status = await self.status()
                        last = status
                        if holds(status):
                            return status
                    await asyncio.sleep(POLL_EVERY_S)  # until the next check
        except TimeoutError:
            raise TimeoutError(f"{self.name}: {what} did not come; last {last}\n{self.text()}") from None

    async def until(self, holds: Callable[[], object], what: str, limit_s: float = PATIENCE_S) -> None:
        """Wait for another condition, such as a line in a log."""
        try:
            async with patiently(limit_s):
                while not holds():
                    await asyncio.sleep(POLL_EVERY_S)  # until the next check
        except TimeoutError:
            raise TimeoutError(f"{self.name}: {what} did not come\n{self.text()}") from None

    async def says(self, text: str) -> None:
        await self.until(lambda: text in self.text(), repr(text))

    async def up(self) -> Status:
        return await self.wait_for(lambda status: True, "its admin socket")

    async def training(self) -> Status:
        return await self.wait_for(lambda s: s.self_member.phase is Phase.TRAINING and s.step > 0, "its first step")

    async def sees(self, name: str, *states: MemberState) -> Status:
        """Wait until this node lists `name` in one of the states."""
        wanted = " or ".join(state.name for state in states)
        return await self.wait_for(lambda s: state_of(s, name) in states, f"{name} being {wanted}")

    async def end_run_soon(self) -> None:
        """Lower the run's target to a little above its progress.

        A test that looks at a run while it trains gives it a far target, and then calls this. A short run could be over
        before a busy machine lets the test look.
        """
        await request_target(self.socket, TargetChange(samples=(await self.up()).samples_total + 1000), PATIENCE_S)

    async def ended(self) -> int:
        """Wait until the daemon ends; return its exit code."""
        await self.until(lambda: self.process.poll() is not None, "its end")
        code = self.process.returncode
        assert code is not None
        return code

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the daemon only."""
        self.process.send_signal(number)

    def hold_model_buffer(self, specs: Sequence[TensorSpec], chunk_bytes: int) -> SharedModelBuffer:
        """Map the daemon's model buffer; the mapping outlives the node."""
        for entry in Path(f"/proc/{self.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # the daemon has closed this descriptor meanwhile
                if "adpsgd-model-buffer" in os.readlink(entry):
                    fd = os.open(entry, os.O_RDWR | os.O_CLOEXEC)
                    model_buffer = SharedModelBuffer.attach(fd, Layout.build(specs, chunk_bytes))
                    self.model_buffers.append(model_buffer)
                    return model_buffer
        raise AssertionError(f"{self.name} has no model buffer")


@dataclass(slots=True)
class Nodes:
    """The nodes of one test."""

    folder: Path
    runtime: Path
    mark: str = field(default_factory=lambda: uuid.uuid4().hex)
    started: dict[str, NodeProcess] = field(default_factory=dict)
    """The latest node of each name."""
    fresh: bool = False
    """Whether all nodes start as a user's do; see `start`."""
    _processes: list[subprocess.Popen[bytes] | Forked] = field(default_factory=list)
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def start(
        self,
        name: str,
        *options: str,
        script: Sequence[str] | None = None,
        seeds: Sequence[str] = (),
        run: str = "test",
        environment: Mapping[str, str] | None = None,
        runtime: str = "",
        program: Sequence[str] = (),
        trains: bool = False,
        fresh: bool = False,
    ) -> NodeProcess:
        """Start a node.

        script: command line of the training script, by default the numpy trainer; runtime: a separate folder for its
        sockets, as on another machine; program: what Python runs as the daemon, by default `adpsgd-node`; trains:
        whether that program is a training script, which starts its own daemon. What a node and its script import is
        loaded already, unless `program` is neither a training script nor from this folder, or `fresh` is set: then
        they start as a user's do, in new interpreters and with torch's own compiler.
        """
        fresh |= self.fresh
        folder = self.folder / f"{name}{runtime or ''}-{next(self._numbers)}"
        folder.mkdir()
        sockets = self.runtime / runtime if runtime else self.runtime
        sockets.mkdir(exist_ok=True)
        defaults = {
            "name": name,
            "run": run,
            "listen": "127.0.0.1:0",
            "http": "127.0.0.1:0",
            "membership": "local",
            "output": str(folder / "out"),
            "exchanges-per-step": "0.2",  # enough for tests; one per step would keep a small machine busy
        }
        if "PYTHONPATH" not in (environment or {}):  # earlier releases do not know this option
            defaults["max-slowdown"] = "100"  # exchange even when other tests keep all processors busy
            defaults["allow-different"] = "all"  # many scripts of tests get the name or folder of their node
        given = {option.partition("=")[0].removeprefix("--") for option in options}
        flags = [f"--{key}={value}" for key, value in defaults.items() if key not in given]
        flags += [f"--seeds={','.join(seeds)}"] if seeds else []
        arguments = ["up", *flags, *options, *self._script(script, folder)]
        variables = {"XDG_RUNTIME_DIR": str(sockets), **(environment or {})}
        # With LATE_S=3, all daemons and scripts but those of a test's first node start 3 s late. A test that then fails
        # counts on a quick start, and would fail now and then on a busy machine.
        if self.started and (late_s := os.environ.get("LATE_S")):
            variables[DELAY] = late_s
        command = [*(program or ("-m", "adpsgd_cli")), *arguments]
        ours = not program or Path(program[0]).parent == TRAINER.parent
        words = [sys.executable, *command]
        process: subprocess.Popen[bytes] | Forked
        if fresh:
            variables["PYTHONPATH"] = _without_stand_in((os.environ | variables).get("PYTHONPATH", ""))
            process = self.spawn([*AS_IN_A_TERMINAL, *(words if program else [COMMAND, *arguments])], folder, variables)
        elif "PYTHONPATH" in variables or not (ours or trains):
            process = self.spawn(words, folder, variables)
        elif trains:
            process = self._fork_script(command, folder / "node.log", variables)
        else:
            process = self.fork_daemon(command, script or trainer(), folder, variables)
        node = NodeProcess(name, run, folder, sockets, process)
        self.started[f"{name}{runtime}"] = node
        return node

    def spawn(self, command: Sequence[str], folder: Path, variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
        """Run a node's command as it is given, in a session of its own, with its output in `node.log` of `folder`."""
        with (folder / "node.log").open("wb") as log:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self._environment(variables),
                cwd=folder,
                start_new_session=True,
            )
        self._processes.append(process)
        return process

    def fork_daemon(
        self, command: Sequence[str], script: Sequence[str], folder: Path, variables: Mapping[str, str]
    ) -> Forked:
        """Like `spawn`, for a command of Python such as `-m adpsgd_cli up`, but with all slow imports done."""
        _script_server().load(_slow_imports(script))
        with (folder / "node.log").open("wb") as log:
            process = forked_daemon.start(command, self._environment(variables), folder, log, _script_server())
        self._processes.append(process)
        return process

    def _fork_script(self, script: Sequence[str], log: Path, variables: Mapping[str, str]) -> Forked:
        """Run a script in the folder of its log."""
        _script_server().load(_slow_imports(script))
        with open(os.devnull) as nothing, log.open("wb") as output:
            files = [nothing.fileno(), output.fileno(), output.fileno()]
            process = _script_server().fork(
                self._environment(variables), str(log.parent), files, sys.executable, *script
            )
        self._processes.append(process)
        return process

    async def run_alone(self, script: Sequence[str]) -> str:
        """Run a script without a node, to its end; return its output."""
        path = self.folder / "alone.log"
        process = self._fork_script(script, path, {})
        async with patiently(PATIENCE_S):
            while process.poll() is None:
                await asyncio.sleep(POLL_EVERY_S)  # until the next check
        assert process.returncode == 0, path.read_text()
        return path.read_text()

    async def start_together(
        self, *names: str, options: Sequence[str] = (), scripts: Mapping[str, Sequence[str]] | None = None
    ) -> list[NodeProcess]:
        """Start several nodes whose scripts make their first step when all have joined, so that none finishes before.

        scripts: further script options, by node name.
        """
        gate = self.folder / "all-have-joined"
        own = dict(scripts or {})
        first = self.start(names[0], *options, script=[*trainer(), f"--start-when={gate}", *own.get(names[0], ())])
        seeds = [(await first.up()).self_member.address]
        others = [
            self.start(name, *options, script=[*trainer(), f"--start-when={gate}", *own.get(name, ())], seeds=seeds)
            for name in names[1:]
        ]
        group = [first, *others]
        for node in group:
            await node.wait_for(
                lambda s: sum(e.member.phase is Phase.TRAINING for e in s.members) == len(names), "everyone being there"
            )
        gate.touch()
        return group

    async def start_run(
        self, *names: str, options: Sequence[str] = (), script: Sequence[str] = ()
    ) -> list[NodeProcess]:
        """Start several nodes of one run; the others join through the first."""
        first = self.start(names[0], *options, script=[*trainer(), *script])
        address = (await first.up()).self_member.address
        others = [self.start(name, *options, script=[*trainer(), *script], seeds=[address]) for name in names[1:]]
        return [first, *others]

    def _environment(self, variables: Mapping[str, str]) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("ADPSGD_")}
        return {**inherited, MARK: self.mark, **variables}

    def _script(self, script: Sequence[str] | None, folder: Path) -> list[str]:
        script = trainer() if script is None else script
        return [part.replace("LOG", str(folder / "script.jsonl")) if part == "--log=LOG" else part for part in script]

    def close(self) -> None:
        """Kill all processes of the test, also those without a parent, and remove the sockets."""
        for node in self.started.values():
            for model_buffer in node.model_buffers:
                model_buffer.close()
        for process in self._processes:
            process.kill()
            process.wait()
        while pids := self._marked():
            for pid in pids:
                send_signal(pid, signal.SIGKILL)
            time.sleep(POLL_EVERY_S)  # until the kernel has ended them
        shutil.rmtree(self.runtime, ignore_errors=True)

    def _marked(self) -> list[int]:
        """Return the process ids of this test, found by their environment or name."""
        mark, name = f"{MARK}={self.mark}".encode(), self.mark[:COMM_LENGTH].encode()
        found = []
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit():
                with contextlib.suppress(OSError):  # it is gone, or belongs to another user
                    if mark in (entry / "environ").read_bytes().split(b"\0") or name in (entry / "comm").read_bytes():
                        found.append(int(entry.name))
        return found


def _slow_imports(script: Sequence[str]) -> list[str]:
    """Return the modules that a script names and that take long to import."""
    path = Path(script[0])
    if path == TRAINER:
        return []
    text = path.read_text() if path.is_file() else "torch adpsgd_node"
    return [module for name, module in SLOW_IMPORTS.items() if name in text]


@functools.cache
def _script_server() -> ForkServer:
    return ForkServer.start("support.forked_script")


async def let_begin(group: Iterable[NodeProcess], gate: Path) -> None:
    """Create the file for which the scripts of these nodes wait, once all nodes have the model."""
    for node in group:
        await node.wait_for(lambda status: status.self_member.phase is Phase.TRAINING, "its model")
    await asyncio.to_thread(gate.touch)


def trainer(*options: str) -> list[str]:
    """Return the command line of the numpy trainer, with its log where `script_log` reads it."""
    return [str(TRAINER), "--log=LOG", *options]


@asynccontextmanager
async def node_group(folder: Path) -> AsyncIterator[Nodes]:
    """Yield the nodes of a test, and kill all their processes at the end."""
    # A socket's path may have only about 100 bytes: pytest's own folders are too long.
    runtime = Path(tempfile.mkdtemp(prefix="nodes-"))
    nodes = Nodes(folder, runtime)
    try:
        yield nodes
    finally:
        nodes.close()


def send_signal(pid: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):  # it has just ended
        os.kill(pid, number)


def state_of(status: Status, name: str) -> MemberState | None:
    """Return the state in which a node lists `name`; None if it does not know this member."""
    return next((entry.member.state for entry in status.members if entry.member.name == name), None)


def phase_of(status: Status, name: str) -> Phase | None:
    return next((entry.member.phase for entry in status.members if entry.member.name == name), None)


def relative_distance(one: npt.NDArray[np.float32], other: npt.NDArray[np.float32]) -> float:
    return float(np.linalg.norm(one - other) / np.linalg.norm(one))


def _without_stand_in(path: str) -> str:
    """Return a PYTHONPATH without the folder of the stand-in for torch's compiler."""
    return os.pathsep.join(folder for folder in path.split(os.pathsep) if Path(folder) != TRAINER.with_name("lean"))
