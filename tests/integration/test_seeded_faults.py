"""Faults that people really have: `explain` or `doctor` names the cause, and a fix that works.

Each row makes one fault, yields what the command must say of it, and carries out the fix, if that can be done here.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import re
import signal
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from adpsgd_node.core.membership.member import Phase
from support import command as cli
from support import shifted_clock
from support.authority import Authority, key_file
from support.node_process import NodeProcess, Nodes, trainer
from support.patience import exit_code, patiently

pytestmark = pytest.mark.extended

ANYWHERE = ("--listen=127.0.0.1:0", "--http=127.0.0.1:0")
PATIENCE_S = 60.0
AGAIN_S = 0.5
"""Pause before a command is repeated."""
LONG = "--epochs=100000"
EAGER = "--max-slowdown=100"
"""Exchanges go on however busy this machine is."""


@dataclass(frozen=True, slots=True)
class Told:
    """What a command must say."""

    command: str
    cause: str
    fix: str
    code: int = 0
    """Its exit code: 1 when `doctor` has found what would stop the node."""


NO_TRIAL = """
from adpsgd_cli.doctor import finding, trial
async def not_tried():
    return finding.CheckResult("trial", finding.Severity.UNKNOWN, "left out by the test")
trial.check_training = not_tried
"""
"""No fault here concerns the node that `doctor` starts, which takes seconds each time; see test_doctor_trial.py."""


@dataclass(slots=True)
class Scene:
    """Where a fault is made: `explain` is asked about node n1, `doctor` about a node n1 with these options."""

    nodes: Nodes
    folder: Path
    options: list[str] = field(default_factory=list)
    before: str = ""
    """Python that `doctor` runs first: it stands in for a machine that is otherwise."""

    async def founder(self, *options: str, program: Sequence[str] = ()) -> str:
        """Start the node n0 of the run `test`, and return its address."""
        node = self.nodes.start("n0", LONG, EAGER, *options, program=program)
        return (await node.training()).self_member.address

    def start(
        self, *options: str, name: str = "n1", script: Sequence[str] | None = None, run: str = "test"
    ) -> NodeProcess:
        """Start a node; one of that name that runs is ended first."""
        self.end(name)
        return self.nodes.start(name, LONG, EAGER, *options, script=script, run=run)

    def end(self, name: str) -> None:
        """Stop a node, if it runs."""
        if (node := self.nodes.started.get(name)) is not None:
            node.signal(signal.SIGTERM)
            exit_code(node.process.wait, PATIENCE_S)

    async def run(self, asked: str) -> tuple[int, str]:
        """Run `explain` or `doctor`, and return its exit code and what it says."""
        program = self.folder / "command_line.py"
        program.write_text(f"{self.before}\n{NO_TRIAL}\nfrom adpsgd_cli.main import main\nmain()")
        options = ["n1"] if asked == "explain" else ["--name=n1", "--run=test", *self.options]
        ended = await cli.command(self.nodes.runtime, asked, *options, cwd=self.folder, program=(str(program),))
        return ended.returncode, ended.stdout + ended.stderr

    async def until(self, command: str, holds: Callable[[int, str], bool], what: str) -> str:
        """Run the command again and again until it says what it is to say."""
        said = (0, "nothing yet")
        try:
            async with patiently(PATIENCE_S):
                said = await self.run(command)
                while not holds(*said):
                    await asyncio.sleep(AGAIN_S)  # until the next try
                    said = await self.run(command)
        except TimeoutError:
            raise TimeoutError(f"{command} never {what}; last:\n{said[1]}") from None
        return said[1]


def is_content(command: str, told: Told) -> Callable[[int, str], bool]:
    """Return whether a command no longer reports a fault."""
    if command == "explain":
        return lambda code, text: code == 0 and "n1 of run test trains and exchanges" in text
    return lambda code, text: code == 0 and "n1 can train with these options" in text and told.cause not in text


def closed_port() -> socket.socket:
    """Hold a port of this machine where nobody listens."""
    held = socket.socket()
    held.bind(("127.0.0.1", 0))
    return held


def address_of(held: socket.socket) -> str:
    host, port = held.getsockname()
    return f"{host}:{port}"


# Before the start


async def wrong_key(scene: Scene) -> AsyncIterator[Told]:
    ours, theirs = key_file(scene.folder), key_file(scene.folder, "other.key")
    seed = await scene.founder(f"--key-file={ours}")
    scene.options = [*ANYWHERE, f"--seeds={seed}", f"--key-file={theirs}"]
    yield Told("doctor", "the other node has another run's key", "start both nodes with the same", code=1)
    theirs.write_bytes(ours.read_bytes())


async def key_that_others_can_read(scene: Scene) -> AsyncIterator[Told]:
    key = key_file(scene.folder)
    key.chmod(0o644)
    scene.options = [*ANYWHERE, f"--key-file={key}"]
    yield Told("doctor", "every user of this machine can read", f"chmod 600 {key}")
    key.chmod(0o600)


async def no_seed_up(scene: Scene) -> AsyncIterator[Told]:
    with closing(closed_port()) as held:
        seed = address_of(held)
        scene.options = [*ANYWHERE, f"--seeds={seed}"]
        yield Told(
            "doctor", f"--seeds {seed}: no node answers: Connection refused", "start a node at this address", code=1
        )
    await scene.founder(f"--listen={seed}")


RESOLVER = """
import socket
system = socket.getaddrinfo
def look_up(host, *rest, **options):
    if host == "seed.example":
        {answer}
    return system(host, *rest, **options)
socket.getaddrinfo = look_up
"""


async def seed_name_that_does_not_resolve(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    scene.options = [*ANYWHERE, f"--seeds=dns+a://seed.example:{seed.rpartition(':')[2]}"]
    scene.before = RESOLVER.format(answer='raise socket.gaierror(-2, "Name or service not known")')
    yield Told("doctor", "the name seed.example does not resolve", "correct the name in --seeds", code=1)
    scene.before = RESOLVER.format(answer='host = "127.0.0.1"')


async def port_taken(scene: Scene) -> AsyncIterator[Told]:
    with closing(closed_port()) as held:
        held.listen()
        scene.options = [f"--listen={address_of(held)}", "--http=127.0.0.1:0"]
        yield Told(
            "doctor",
            f"cannot listen on {address_of(held)}: another process listens there",
            "Choose another port with --listen",
            code=1,
        )


async def name_of_another_run(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    scene.options = [*ANYWHERE, f"--seeds={seed}", "--run=other"]
    yield Told("doctor", "run 'other' was asked for, but n0 trains run 'test'", "give this node the --run", code=1)
    scene.options.remove("--run=other")


async def clock_far_off(scene: Scene) -> AsyncIterator[Told]:
    key = key_file(scene.folder)
    seed = await scene.founder(f"--key-file={key}", program=[shifted_clock.__file__, str(-2 * 86400)])
    scene.options = [*ANYWHERE, f"--seeds={seed}", f"--key-file={key}"]
    yield Told("doctor", "certificate has expired", "set the clocks of both machines", code=1)
    scene.end("n0")
    await scene.founder(f"--key-file={key}", f"--listen={seed}")


async def clock_somewhat_off(scene: Scene) -> AsyncIterator[Told]:
    scene.options = [*ANYWHERE, f"--seeds={await scene.founder()}"]
    scene.before = "import time\nright = time.time\ntime.time = lambda: right() + 300"
    yield Told("doctor", "clock: this machine's clock is 300 s ahead of that of n0", "timedatectl set-ntp true")
    scene.before = ""


async def other_algorithm_than_the_peers(scene: Scene) -> AsyncIterator[Told]:
    scene.options = [*ANYWHERE, f"--seeds={await scene.founder()}", "--algorithm=d-psgd"]
    yield Told("doctor", "n0 has --algorithm ad-psgd, ", "the same --algorithm", code=1)
    scene.options[-1] = "--algorithm=ad-psgd"


async def advertised_address_that_nobody_can_dial(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    with closing(closed_port()) as held:
        wrong = address_of(held)
        scene.options = [*ANYWHERE, f"--seeds={seed}", f"--advertise={wrong}"]
        yield Told("doctor", f"n0 cannot connect to this node at {wrong}", f"check that {wrong} is", code=1)
    scene.options.pop()


async def certificate_about_to_expire(scene: Scene) -> AsyncIterator[Told]:
    authority = Authority(scene.folder / "ca")
    scene.options = [*ANYWHERE, *certificate_options(authority, authority.sign("n1", "n1"))]
    yield Told("doctor", "n1.crt expires in 1 h", "renew the certificate")
    authority.sign("n1", "n1", valid_for=dt.timedelta(days=30))


def certificate_options(authority: Authority, files: tuple[Path, Path]) -> list[str]:
    return [f"--tls-cert={files[0]}", f"--tls-key={files[1]}", f"--tls-ca={authority.ca}"]


DISKS = """
import shutil
system = shutil.disk_usage
def usage(path):
    total, used, free = system(path)
    return type(system(path))(total, used, {free} if (str(path) == "/dev/shm") == {shared} else 1 << 40)
shutil.disk_usage = usage
"""


async def disk_nearly_full(scene: Scene) -> AsyncIterator[Told]:
    scene.options = [*ANYWHERE]
    scene.before = DISKS.format(free=100 << 20, shared=False)
    yield Told("doctor", "disk: nearly full", "free 968.9 MB on the disk of")
    scene.before = DISKS.format(free=2 << 30, shared=False)


async def too_little_shared_memory(scene: Scene) -> AsyncIterator[Told]:
    scene.options = [*ANYWHERE]
    scene.before = DISKS.format(free=64 << 20, shared=True)
    yield Told("doctor", "/dev/shm: only 67.1 MB are free; DataLoader workers", "docker run --shm-size=2g")
    scene.before = DISKS.format(free=2 << 30, shared=True)


# Of a node that runs, or did


async def another_runs_key(scene: Scene) -> AsyncIterator[Told]:
    ours, theirs = key_file(scene.folder), key_file(scene.folder, "other.key")
    seed = await scene.founder(f"--key-file={ours}")
    scene.start(f"--key-file={theirs}", f"--seeds={seed}")
    yield Told("explain", "the run does not accept its key or certificate", "replace the key or certificate file")
    theirs.write_bytes(ours.read_bytes())  # read again while the node runs


async def model_of_another_shape(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    node = scene.start(f"--seeds={seed}", script=trainer("--dim=65"))
    await node.ended()
    difference = "weight float32[65] in this script and weight float32[64] in the run"
    yield Told("explain", difference, "Start this node with a script that creates the run's model")
    scene.start(f"--seeds={seed}")


async def script_that_never_joins(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    script = scene.folder / "idle.py"
    script.write_text("import time\ntime.sleep(600)\n")
    scene.start(f"--seeds={seed}", script=[str(script)])
    yield Told("explain", "its script has not called adpsgd_node.join()", "call adpsgd_node.join(model, optimizer)")
    scene.start(f"--seeds={seed}")


async def node_in_quarantine(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    scene.start(f"--seeds={seed}", script=trainer("--swell-at=100", "--lr=0"))
    yield Told("explain", "n0 will not average with it", "lower the learning rate and restart this node")
    scene.start(f"--seeds={seed}")


async def parameters_that_are_not_finite(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    scene.start(f"--seeds={seed}", script=trainer("--nan-at=20"))
    yield Told("explain", "its loss or its parameters are not finite (NaN)", "lower the learning rate or fix the data")
    scene.start(f"--seeds={seed}")


async def address_that_peers_cannot_dial(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    with closing(closed_port()) as held:
        scene.start(f"--seeds={seed}", f"--advertise={address_of(held)}")
        yield Told("explain", f"other nodes get no connection to {address_of(held)}", "give --advertise an address")
    scene.start(f"--seeds={seed}")


async def nodes_without_a_relay(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    for name in ("o2", "n1"):
        hidden = scene.start(f"--seeds={seed}", "--outbound-only", name=name)
        await hidden.wait_for(lambda s: s.self_member.phase is Phase.TRAINING, "training")
    scene.end("n0")
    yield Told("explain", "never average their models", "Start one more node")
    scene.start(f"--listen={seed}", name="n0")


async def node_that_was_killed(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    node = scene.start(f"--seeds={seed}")
    await node.training()
    node.signal(signal.SIGKILL)
    await node.ended()
    yield Told("explain", "is not running: it was killed", "out-of-memory kill")
    scene.start(f"--seeds={seed}")


IN_CI = (
    key_that_others_can_read,
    seed_name_that_does_not_resolve,
    port_taken,
    certificate_about_to_expire,
    disk_nearly_full,
    parameters_that_are_not_finite,
)
SLOW = (no_seed_up, script_that_never_joins, node_that_was_killed)
FURTHER = (
    wrong_key,
    name_of_another_run,
    clock_far_off,
    clock_somewhat_off,
    other_algorithm_than_the_peers,
    advertised_address_that_nobody_can_dial,
    too_little_shared_memory,
    another_runs_key,
    model_of_another_shape,
    node_in_quarantine,
    address_that_peers_cannot_dial,
    nodes_without_a_relay,
)


@pytest.mark.parametrize(
    "fault",
    [
        *IN_CI,
        *(pytest.param(fault, marks=pytest.mark.slow) for fault in SLOW),
        *(pytest.param(fault, marks=pytest.mark.campaign) for fault in FURTHER),
    ],
)
async def test_cause_and_fix_are_named_and_the_fix_works(
    nodes: Nodes, tmp_path: Path, fault: Callable[[Scene], AsyncIterator[Told]]
) -> None:
    scene = Scene(nodes, tmp_path)
    row = fault(scene)
    told = await anext(row)
    text = await scene.until(
        told.command, lambda code, text: told.cause in text and code == told.code, f"says {told.cause!r}"
    )
    assert told.fix in text, text
    assert not re.search("Traceback", text), text
    async for _ in row:
        raise AssertionError("a row is one fault")
    await scene.until(told.command, is_content(told.command, told), "is content")


@pytest.mark.slow
async def test_doctor_says_how_often_a_node_would_average_the_seeds_model(nodes: Nodes, tmp_path: Path) -> None:
    seed = nodes.start("n0", LONG, EAGER, script=trainer("--dim=100000", "--steps-per-s=2"))
    address = (await seed.training()).self_member.address
    scene = Scene(nodes, tmp_path, [*ANYWHERE, f"--seeds={address}", "--step-time=10m"])
    text = await scene.until("doctor", lambda code, text: code == 0 and "worth it" in text, "sizes the run")
    assert re.search("ok +worth it: with steps of 10 min, this node would average its model in every step", text), text
