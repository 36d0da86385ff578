"""Start, kill and stop the nodes of a demo, which are processes on this machine."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import signal
import socket
import sys
import tempfile
from collections import deque
from dataclasses import dataclass
from pathlib import Path

from adpsgd_cli.demo.plan import RUN, DemoPlan
from adpsgd_node.checkpoint.models.stored_model import index_path, written_path
from adpsgd_node.config import child_environment, runtime_dir
from adpsgd_node.errors import BindError
from adpsgd_node.settings.setting import choice
from adpsgd_node.tasks.history import HISTORY_FILE

HOST = "127.0.0.1"
FIRST_PORT, LAST_PORT = 20_000, 29_999
"""Below the range that systems use for outgoing connections, so that a free port is still free a moment later."""
MAX_PORT_TRIES = 1_000
STOP_GRACE_S = 10.0
"""Time that the nodes get to end cleanly after SIGTERM, before SIGKILL."""
SHOWN_LOG_LINES = 20
MODEL_FILE = "model.safetensors"
RUN_FILE = "run.json"
RESULT_FILE = "result.json"


@dataclass(slots=True)
class NodeProcess:
    """One node of the demo: its daemon's process, and where it writes."""

    name: str
    address: str
    folder: Path
    log: Path
    socket: Path
    process: asyncio.subprocess.Process
    killed: bool = False

    @property
    def returncode(self) -> int | None:
        return self.process.returncode

    @property
    def model(self) -> Path:
        path = self.folder / MODEL_FILE
        return written_path(path) or path

    @property
    def result(self) -> Path:
        return self.folder / RESULT_FILE

    @property
    def failure(self) -> str:
        """How the node's process failed, and what to do."""
        code = self.returncode or 0
        if code < 0:
            return (
                f"{self.name} was killed by signal {-code}, perhaps because this machine has too little memory: run "
                "this command again with fewer --nodes"
            )
        return (
            f"{self.name} failed with exit code {code}: correct the error that its log names, and run this command "
            "again"
        )

    def log_tail(self) -> str:
        """Return the last lines of the node's log, for an error message."""
        tail = ""
        # A missing log is no error: the caller already reports one that matters more.
        with contextlib.suppress(OSError), self.log.open(errors="replace") as file:
            tail = "\n".join(f"    {line.rstrip()}" for line in deque(file, maxlen=SHOWN_LOG_LINES))
        return f"last lines of {self.log}:\n{tail or '    (nothing)'}"


async def wait_for_an_end(running: list[NodeProcess], timeout_s: float) -> None:
    """Wait until one of these nodes ends, for `timeout_s` at most."""
    waits = [asyncio.ensure_future(node.process.wait()) for node in running]
    await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    for wait in waits:
        wait.cancel()


class Cluster:
    """The nodes of one demo, with sockets in a temporary folder of their own."""

    def __init__(self, plan: DemoPlan) -> None:
        self._plan = plan
        self._runtime = Path(tempfile.mkdtemp(prefix="adpsgd-demo-"))
        self.nodes: dict[str, NodeProcess] = {}

    @property
    def survivors(self) -> list[NodeProcess]:
        """The nodes that were not killed."""
        return [node for node in self.nodes.values() if not node.killed]

    @property
    def running(self) -> list[NodeProcess]:
        return [node for node in self.nodes.values() if node.returncode is None]

    async def start(self) -> None:
        """Start all nodes at once; they join through the first two."""
        ports = free_ports(2 * self._plan.nodes)
        addresses = [f"{HOST}:{port}" for port in ports[: self._plan.nodes]]
        http = [f"{HOST}:{port}" for port in ports[self._plan.nodes :]]
        for name, address, http_address in zip(self._plan.names, addresses, http, strict=True):
            seeds = [seed for seed in addresses[:2] if seed != address]
            self.nodes[name] = await self._start_node(name, address, http_address, seeds)

    def kill(self, name: str, trainer_pid: int) -> None:
        """Kill a node as a power cut would: daemon and trainer at once, by SIGKILL."""
        node = self.nodes[name]
        node.killed = True
        with contextlib.suppress(ProcessLookupError):  # it has ended by itself
            os.killpg(node.process.pid, signal.SIGKILL)
        if trainer_pid:
            with contextlib.suppress(ProcessLookupError):  # it has ended by itself, or with its daemon
                os.killpg(trainer_pid, signal.SIGKILL)  # the trainer leads a session of its own

    async def stop(self) -> None:
        """Stop the nodes that still run, by SIGTERM and then by SIGKILL, and remove the sockets."""
        for signal_number, grace_s in ((signal.SIGTERM, STOP_GRACE_S), (signal.SIGKILL, STOP_GRACE_S)):
            running = [node.process for node in self.running]
            if not running:
                break
            for process in running:
                with contextlib.suppress(ProcessLookupError):  # it has just ended
                    os.killpg(process.pid, signal_number)
            await asyncio.wait([asyncio.ensure_future(process.wait()) for process in running], timeout=grace_s)
        shutil.rmtree(self._runtime, ignore_errors=True)

    async def _start_node(self, name: str, address: str, http: str, seeds: list[str]) -> NodeProcess:
        """Start one node in an emptied folder, with its output in a log."""
        folder = (self._plan.output / name).absolute()
        log = folder.with_name(f"{name}.log")
        folder.mkdir(parents=True, exist_ok=True)
        for stale in (MODEL_FILE, index_path(folder / MODEL_FILE).name, RESULT_FILE, RUN_FILE, HISTORY_FILE):
            (folder / stale).unlink(missing_ok=True)  # of an earlier demo: must not be taken for this one's
        shutil.rmtree(folder / "checkpoints", ignore_errors=True)  # or the nodes would resume from them
        environment = child_environment(overrides={"XDG_RUNTIME_DIR": str(self._runtime)})
        with log.open("wb") as file:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                *("-P", "-m", "adpsgd_cli", "up"),
                *_options(self._plan, name, address, http, seeds, folder),
                *self._plan.options,
                *self._plan.script(name),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=file,
                stderr=asyncio.subprocess.STDOUT,
                env=environment,
                start_new_session=True,  # Ctrl-C reaches only the demo, which then stops its nodes cleanly
            )
        from adpsgd_node.daemon.control.node_files import socket_path  # late: imports gRPC

        sockets = runtime_dir({"XDG_RUNTIME_DIR": str(self._runtime)})
        return NodeProcess(name, address, folder, log, socket_path(sockets, RUN, name), process)


def free_ports(count: int) -> list[int]:
    """Return free ports. Raises `BindError` when there are too few."""
    found: list[int] = []
    with contextlib.ExitStack() as held:
        for port in random.sample(range(FIRST_PORT, LAST_PORT + 1), MAX_PORT_TRIES):
            if len(found) == count:
                return found
            candidate = held.enter_context(socket.socket())
            try:
                candidate.bind((HOST, port))
            except OSError:
                continue  # taken: try another
            found.append(port)
    raise BindError(
        f"the nodes need {count} free TCP ports from {FIRST_PORT} to {LAST_PORT}, but only {len(found)} are free: "
        "start fewer nodes"
    )


def _options(plan: DemoPlan, name: str, address: str, http: str, seeds: list[str], folder: Path) -> list[str]:
    options = {
        "name": name,
        "run": RUN,
        "listen": address,
        "http": http,
        "seeds": ",".join(seeds),
        "output": str(folder),
        "topology": choice(plan.topology),
        "codec": choice(plan.codec),
        "tolerance": str(plan.tolerance),
        "seed": str(plan.seed),
        "membership": "local",
    }
    if not plan.target_in_options:
        options["epochs"] = str(plan.epochs if plan.epochs is not None else plan.task.default_epochs)
    return [f"--{key}={value}" for key, value in options.items()]
