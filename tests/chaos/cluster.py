"""Manage the nodes of one run, each on its own host: start, end and restart them, and remove everything at the end."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.wire.admin import Status
from chaos import launch
from chaos.disk import Disk, make_disk, unmount_stale
from chaos.hosts import Hosts
from chaos.keys import RunKeys, SignedKeys
from chaos.leavers import Leavers
from chaos.life import LIFE, SLOW_STEPS_FILE, Life
from chaos.mark import OWNER, Mark, end_processes
from chaos.plan import ChaosPlan, TaskName
from support.node_process import POLL_EVERY_S, Nodes

__all__ = ["RUN", "ChaosFailure", "ChaosTimeout", "Cluster", "until"]

RUN = "chaos"
TRAINER = Path(__file__).with_name("trainer.py")
SEEDS = 3
"""Nodes through which all others join."""
POLL_S = 0.2
PACE_FILE = "pace.json"
LOSS_FILE = "loss.jsonl"
"""Holds the losses of a life, one line per step."""
SETTINGS = {
    "run": RUN,
    "membership": "local",
    "codec": "fp32",
    "chunk-bytes": "32768",  # eight chunks, so that exchanges also break in the middle
    "window": "3",
    "exchanges-per-step": "0.5",
    "join-timeout": "0",
    "max-restarts": "1000",
    "finish-timeout": "60",
    "checkpoint-interval": "10",
    "drain-timeout": "15",
}
SETTINGS_OF_TASK: dict[TaskName, dict[str, str]] = {
    TaskName.DIGITS: {},
    TaskName.CHAR_LM: {
        "chunk-bytes": "65536",  # eight chunks, too
        "max-slowdown": "100",  # as if each node had processors of its own: else undisturbed nodes would exchange less
    },
}
SLOW_LINKS = {"emulate-link-mbps": "2", "codec": "int4", "exchanges-per-step": "0.04"}
"""With `--adascale`. A link that alone made exchanges so rare would be too slow to copy the model after a restart."""


class ChaosFailure(AssertionError):
    """A node did not do what it must."""


class ChaosTimeout(ChaosFailure, TimeoutError):
    """Something did not happen within its time limit."""


class Cluster:
    """All nodes of one run; `say` is called with each event."""

    def __init__(self, plan: ChaosPlan, hosts: Hosts, mark: Mark, say: Callable[[str], None]) -> None:
        end_processes()  # processes of a killed run would take processor time from this one
        self.plan = plan
        self.hosts = hosts
        self.names = [f"node-{index}" for index in range(plan.nodes)]
        self.lives: list[list[Life]] = [[] for _ in self.names]
        self.reasons: list[str] = []
        """Why the run has failed, as far as is known."""
        self.starts_behind = 0
        """Number of lives that started with their wall clock behind that of the life before them."""
        self.leavers = Leavers()
        self._clocks_s = [0.0 for _ in self.names]
        self._mark = mark
        self._say = say
        self._output = plan.output.absolute()
        self._empty_output()
        self.keys = (SignedKeys if plan.authority else RunKeys)(self._output / "keys", self.names, plan.seed)
        self._nodes = Nodes(self._output, _make_runtime(mark))
        self._pace = self._output / PACE_FILE
        self.hold = self._output / "hold"
        """While this file exists, the nodes of a run with set-backs learn nothing, and write their held-out loss."""
        self.disks: list[Disk] = [make_disk(self._output / name / "disk", mark) for name in self.names]

    @property
    def current(self) -> list[Life]:
        """Return the latest life of every node that has been started."""
        return [lives[-1] for lives in self.lives if lives]

    @property
    def all_lives(self) -> list[Life]:
        return [life for lives in self.lives for life in lives]

    def start(self, host: int, *, options: Sequence[str] = (), words: Sequence[str] = ()) -> Life:
        """Start a new life of one node, with its current clock, further `options`, and `words` for its script."""
        name, number, clock_s = self.names[host], len(self.lives[host]) + 1, self._clocks_s[host]
        if self.lives[host]:
            self.leavers.ended(self.lives[host][-1], self.current)
        folder = self._output / name / f"life-{number}"
        folder.mkdir(parents=True)
        command = [sys.executable, launch.__file__, str(folder), str(clock_s), "up"]
        command += [*self._options(host), *options, *self._script(host, folder), *words]
        runtime = self._nodes.runtime
        variables = {"XDG_RUNTIME_DIR": str(runtime), OWNER: str(self._mark), LIFE: str(folder)}
        process = self._nodes.spawn(self.hosts.command(host, command), folder, variables)
        life = Life(name, RUN, folder, runtime, process, host=host, number=number, clock_offset_s=clock_s)
        self.starts_behind += bool(self.lives[host]) and self.lives[host][-1].clock_offset_s > clock_s
        self.lives[host].append(life)
        return life

    def step_clock(self, life: Life, seconds: float) -> float:
        """Step the wall clock of a life, and of those that follow it; return the seconds by which it is wrong now."""
        self._clocks_s[life.host] += seconds
        (life.folder / launch.CLOCK_FILE).write_text(str(self._clocks_s[life.host]))
        life.signal(signal.SIGHUP)
        return self._clocks_s[life.host]

    def _script(self, host: int, folder: Path) -> list[str]:
        files = [f"--pace={self._pace}", f"--losses={folder / LOSS_FILE}", f"--slow-steps={folder / SLOW_STEPS_FILE}"]
        sharded = host in self.plan.ranked[:1]
        task = [f"--task={self.plan.task.value}", f"--seed={self.plan.seed}", f"--batch-size={self.plan.batch_size}"]
        files += [f"--hold={self.hold}"] * self.plan.set_backs + ["--passes"] * self.plan.agreements
        return [str(TRAINER), *files, *task, *["--steady"] * self.plan.steady, *["--sharded"] * sharded]

    def _options(self, host: int) -> list[str]:
        address = self.hosts.address(host)
        seeds = [seed for seed in (self.hosts.address(index) for index in range(SEEDS)) if seed != address]
        options = {
            **SETTINGS,
            **SETTINGS_OF_TASK[self.plan.task],
            **(SLOW_LINKS if self.plan.slow_links else {}),
            "name": self.names[host],
            "listen": address,
            "http": self.hosts.http(host),
            "seeds": ",".join(seeds),
            "output": str(self.disks[host].folder / "out"),
            "samples": str(self.plan.samples),
            "seed": str(self.plan.seed),
            **self.keys.options(host, address),
        }
        if host in self.plan.ranked:
            options["ranks"] = str(self.plan.ranks)
        flags = ["--leave-out-outliers"] * self.plan.set_backs + ["--adascale"] * self.plan.slow_links
        flags += ["--agree-on-epochs"] * self.plan.agreements
        return [f"--{key}={value}" for key, value in options.items()] + flags

    async def start_all(self, limit_s: float) -> None:
        """Start every node, and wait until all of them train."""
        for host in range(len(self.names)):
            self.start(host)
        for life in self.current:
            await self.training(life, limit_s)

    def set_pace(self, first: float, last: float, seconds: float) -> None:
        """Make the trainers bring the run from one fraction of its target to another within `seconds`.

        0: as fast as they can.
        """
        partial = self._pace.with_suffix(".partial")
        plan = {"begin_s": time.monotonic(), "duration_s": seconds, "fractions": [first, last]}
        partial.write_text(json.dumps(plan))
        partial.rename(self._pace)

    async def training(self, life: Life, limit_s: float, *, beyond_step: int = 0) -> Status:
        """Wait until a node trains; return its status."""
        return await self.wait_for(
            life, lambda s: s.self_member.phase is Phase.TRAINING and s.step > beyond_step, limit_s, "it does not train"
        )

    async def wait_for(self, life: Life, holds: Callable[[Status], object], limit_s: float, what: str) -> Status:
        """Wait until `holds` is true for a node's status. Raises `ChaosFailure` if the node ends or time runs out."""
        deadline = time.monotonic() + limit_s
        while time.monotonic() < deadline:
            if not life.alive:
                raise ChaosFailure(f"{life} ended with exit code {life.exit_code}: {life.errors()}")
            status = await life.ask()
            if status is not None and holds(status):
                return status
            await asyncio.sleep(POLL_S)  # until the next check
        raise ChaosTimeout(f"{life}: {what} after {limit_s:g} s; its last status: {_brief(life.last_status)}")

    async def ended(self, life: Life, limit_s: float) -> int | None:
        """Wait until a daemon ends; return its exit code."""
        await until(lambda: not life.alive, limit_s, lambda: f"{life}, last {_brief(life.last_status)}, has not ended")
        return life.exit_code

    async def left(self, life: Life, limit_s: float) -> None:
        """Wait until no process of an ended daemon is left, in particular its trainer."""
        try:
            await until(lambda: not life.processes(), limit_s, lambda: f"processes {life.processes()} of {life} run on")
        finally:
            life.signal_trainer(signal.SIGKILL)

    def failed(self, reason: str) -> None:
        """Record that the run has failed; it continues, to find all problems."""
        self.reasons.append(reason)
        self._say(f"FAILED: {reason}")

    def close(self) -> None:
        """Remove everything except the folder with the logs."""
        self._nodes.close()
        for life in self.all_lives:
            life.drop_ledger()
        for disk in self.disks:
            disk.close()

    def _empty_output(self) -> None:
        unmount_stale()
        shutil.rmtree(self._output, ignore_errors=True)
        self._output.mkdir(parents=True)


async def until(holds: Callable[[], object], limit_s: float, complaint: Callable[[], str]) -> None:
    """Wait until `holds` is true. Raises `ChaosTimeout`."""
    deadline = time.monotonic() + limit_s
    while not holds():
        if time.monotonic() > deadline:
            raise ChaosTimeout(f"{complaint()} after {limit_s:g} s")
        await asyncio.sleep(POLL_EVERY_S)  # until the next check


def _brief(status: Status | None) -> str:
    if status is None:
        return "none"
    own = status.self_member
    problem = status.problem or "no problem"
    return f"{own.phase.name.lower()} at step {status.step}, {len(status.members)} members, {problem}"


def _make_runtime(mark: Mark) -> Path:
    """Create the folder of the nodes' sockets, whose paths must be short; remove those of runs that are over."""
    base = Path(tempfile.gettempdir())
    for entry in base.iterdir():
        if Mark.stale(entry.name):
            shutil.rmtree(entry, ignore_errors=True)
    return Path(tempfile.mkdtemp(prefix=f"{mark}-", dir=base))
