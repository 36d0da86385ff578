"""Faults that people really have: `explain` or `doctor` names the cause, and a fix that works.

Each row makes one fault, yields what the command must say of it, and carries out the fix, if that can be done here.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from adpsgd_node.core.membership.member import Phase
from support import shifted_clock
from support.authority import Authority, key_file
from support.impatient_node import IMPATIENT
from support.node_process import NodeProcess, Nodes, trainer

pytestmark = pytest.mark.extended

ANYWHERE = ("--listen=127.0.0.1:0", "--http=127.0.0.1:0")
PATIENCE_S = 60.0
AGAIN_S = 3.0
"""Pause before a command is repeated: each start takes a processor for a second."""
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
    program: tuple[str, ...] = ()

    async def founder(self, *options: str, program: Sequence[str] = ("-m", "adpsgd_cli")) -> str:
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
            node.process.wait(PATIENCE_S)

    def run(self, command: str) -> tuple[int, str]:
        """Run the command, and return its exit code and what it says."""
        program = ["-m", "adpsgd_cli"] if not self.program else list(self.program)
        before = f"{self.before}\n{NO_TRIAL}" if command == "doctor" and not self.program else self.before
        if before:
            program = ["-c", f"{before}\nfrom adpsgd_cli.main import main\nmain()"]
        options = ["n1"] if command == "explain" else ["--name=n1", "--run=test", *self.options]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ADPSGD_")}
        ended = subprocess.run(
            [sys.executable, *program, command, *options],
            env={**environment, "XDG_RUNTIME_DIR": str(self.nodes.runtime)},
            cwd=self.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        return ended.returncode, ended.stdout

    async def until(self, command: str, holds: Callable[[int, str], bool], what: str) -> str:
        """Run the command again and again until it says what it is to say."""
        said = (0, "nothing yet")
        try:
            async with asyncio.timeout(PATIENCE_S):
                said = await asyncio.to_thread(self.run, command)
                while not holds(*said):
                    await asyncio.sleep(AGAIN_S)  # until the next try
                    said = await asyncio.to_thread(self.run, command)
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
    scene.program = (shifted_clock.__file__, "300")
    yield Told("doctor", "clock: this machine's clock is 300 s ahead of that of n0", "timedatectl set-ntp true")
    scene.program = ()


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


async def certificate_of_another_node(scene: Scene) -> AsyncIterator[Told]:
    authority = Authority(scene.folder / "ca")
    scene.options = [*ANYWHERE, *certificate_options(authority, authority.sign("n2", "n2"))]
    yield Told("doctor", "is issued to n2, not to n1", "a certificate that has the DNS name n1", code=1)
    authority.sign("n2", "n1", valid_for=dt.timedelta(days=30))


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
    yield Told("doctor", "disk: nearly full", "free 969 MB on the disk of")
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


async def seeds_that_are_down(scene: Scene) -> AsyncIterator[Told]:
    with closing(closed_port()) as held:
        seed = address_of(held)
        scene.start(f"--seeds={seed}")
        yield Told(
            "explain",
            "no node in --seeds has accepted it. It has been trying for",
            "start a node at one of these addresses",
        )
    await scene.founder(f"--listen={seed}")


async def model_of_another_shape(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    node = scene.start(f"--seeds={seed}", script=trainer("--dim=65"))
    await node.ended()
    difference = "weight float32[65] in this script and weight float32[64] in the run"
    yield Told("explain", difference, "Start this node with a script that creates the run's model")
    scene.start(f"--seeds={seed}")


async def run_of_another_name(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    await scene.start(f"--seeds={seed}", run="other").ended()
    yield Told("explain", "n0 belongs to run 'test', n1 to run 'other'", "start both nodes with the same --run")
    scene.start(f"--seeds={seed}")


async def script_that_never_joins(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    script = scene.folder / "idle.py"
    script.write_text("import time\ntime.sleep(600)\n")
    scene.start(f"--seeds={seed}", script=[str(script)])
    yield Told("explain", "its script has not called adpsgd_node.join()", "call adpsgd_node.join(model, optimizer)")
    scene.start(f"--seeds={seed}")


async def script_that_hangs(scene: Scene) -> AsyncIterator[Told]:
    seed = await scene.founder()
    node = scene.nodes.start("n1", LONG, f"--seeds={seed}", program=[IMPATIENT])
    pid = (await node.wait_for(lambda s: s.step > 50, "50 steps")).trainer_pid
    os.kill(pid, signal.SIGSTOP)
    yield Told("explain", "its script is stuck", f"kill -CONT {pid}")
    os.kill(pid, signal.SIGCONT)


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


FAULTS: tuple[Callable[[Scene], AsyncIterator[Told]], ...] = (
    wrong_key,
    key_that_others_can_read,
    no_seed_up,
    seed_name_that_does_not_resolve,
    port_taken,
    name_of_another_run,
    clock_far_off,
    other_algorithm_than_the_peers,
    certificate_about_to_expire,
    disk_nearly_full,
    model_of_another_shape,
    script_that_never_joins,
    script_that_hangs,
    parameters_that_are_not_finite,
    node_that_was_killed,
)
SLOW = (wrong_key, name_of_another_run, clock_far_off, other_algorithm_than_the_peers, model_of_another_shape)
"""Faults of those above that take more than one start of a node to show and to mend."""
TWINS: tuple[Callable[[Scene], AsyncIterator[Told]], ...] = (
    clock_somewhat_off,
    advertised_address_that_nobody_can_dial,
    certificate_of_another_node,
    too_little_shared_memory,
    another_runs_key,
    seeds_that_are_down,
    run_of_another_name,
    node_in_quarantine,
    address_that_peers_cannot_dial,
    nodes_without_a_relay,
)
"""What the other command says of a fault above, or of one like it: the same words of the same code."""


@pytest.mark.parametrize(
    "fault",
    [
        *(
            pytest.param(fault, id=fault.__name__, marks=[pytest.mark.campaign] if fault in SLOW else [])
            for fault in FAULTS
        ),
        *(pytest.param(fault, id=fault.__name__, marks=pytest.mark.campaign) for fault in TWINS),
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
