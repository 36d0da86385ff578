"""The daemon's end of the control socket, with a real process at the other, and the folder of that socket."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.script.trainer_link import LinkHost, TrainerLink, TrainerSocket
from adpsgd_node.errors import SchemaMismatchError
from adpsgd_node.ids import RunId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from adpsgd_node.wire.trainer import Attach, Attached, Failed, FinalConsensus, Go, Ready, Saved, decode, pack
from support.patience import on_clock, patiently

PATIENCE_S = 20.0

TENSORS = (TensorSpec("weight", (4,), "float32", Segment.PARAMETERS),)
TRAINER = """
import os, socket, sys, time
link = socket.socket(fileno=int(sys.argv[1]))
def receive():
    print(socket.recv_fds(link, 1 << 16, 2)[0].hex(), flush=True)
receive()
exec(sys.stdin.read())
"""


class Host:
    """Notes what the link tells the node."""

    def __init__(self) -> None:
        self.told: list[object] = []
        self.attach_error: SchemaMismatchError | None = None
        self.go: Go | None = Go()
        self.attached = asyncio.Event()

    async def serve(self, link: socket.socket) -> asyncio.Task[None]:
        """Begin to serve a link, and return when its trainer has asked to attach."""
        host = LinkHost(
            attach=self._attach,
            prepare=self._prepare,
            stepped=lambda: self.told.append("stepped"),
            training_ended=self.told.append,
            saved=self.told.append,
            trainer_ended=lambda link: self.told.append("lost"),
        )
        serving = asyncio.create_task(TrainerLink(link, host).serve())
        await self.attached.wait()
        return serving

    def _attach(self, attach: Attach) -> tuple[SharedModelBuffer, Attached]:
        self.attached.set()
        if self.attach_error is not None:
            raise self.attach_error
        model_buffer = SharedModelBuffer.create(Layout.build(attach.tensors, 64))
        schema = model_buffer.layout.schema
        return model_buffer, Attached(
            daemon_pid=1, node="n0", run_id=RunId("r"), schema=schema, chunk_bytes=64, resumed=False, output=""
        )

    async def _prepare(self, ready: Ready) -> Go | None:
        self.told.append(ready)
        return self.go


class Trainer:
    """A process at the other end that has asked to attach; `does` hands it the rest of its life."""

    def __init__(self) -> None:
        self.ours, theirs = socket.socketpair()
        with theirs:
            command, pipe = [sys.executable, "-c", TRAINER, str(theirs.fileno())], subprocess.PIPE
            self.process = subprocess.Popen(command, pass_fds=[theirs.fileno()], stdin=pipe, stdout=pipe, text=True)
            theirs.sendall(pack(Attach(pid=self.process.pid, tensors=TENSORS)))

    def does(self, text: str, after_sending: Sequence[Any] = ()) -> None:
        if after_sending:
            self.process.stdin.write(f"link.sendall({b''.join(map(pack, after_sending))!r})\n")
        self.process.stdin.write(text)
        self.process.stdin.close()

    def received(self) -> list[type]:
        return [type(decode(bytes.fromhex(line)[4:])) for line in self.process.stdout]


@pytest.fixture
def trainer() -> Iterator[Trainer]:
    process = Trainer()
    yield process
    process.process.kill()
    process.process.wait()


async def test_last_words_of_a_trainer_that_has_ended_are_heard(trainer: Trainer) -> None:
    host = Host()
    serving = await host.serve(trainer.ours)
    trainer.does("os._exit(0)", after_sending=[FinalConsensus(), Saved("model")])
    trainer.process.wait(on_clock(PATIENCE_S))  # holds the loop up: its end and its last words are seen at once
    await asyncio.wait_for(serving, on_clock(PATIENCE_S))
    assert host.told == [FinalConsensus(), Saved("model"), "stepped", "lost"]


async def test_a_trainer_whose_child_keeps_the_socket_open_is_lost_with_its_end(trainer: Trainer) -> None:
    host = Host()
    serving = await host.serve(trainer.ours)
    # The child outlives the trainer, as a stuck data loader does, and the test's patience: it is killed below.
    trainer.does(
        "child = os.fork()\n"
        "if child:\n"
        "    print(child, flush=True)\n"
        "    os._exit(0)\n"
        "os.close(1)\n"  # what the trainer says ends with the trainer
        f"time.sleep({3 * PATIENCE_S})"  # no end of the child may be what ends the link
    )
    child = int(trainer.process.stdout.read().split()[-1])
    try:
        await asyncio.wait_for(serving, on_clock(PATIENCE_S))
        assert host.told == ["stepped", "lost"]
    finally:
        os.kill(child, signal.SIGKILL)


async def test_a_refusal_is_sent_to_the_trainer(trainer: Trainer) -> None:
    host = Host()
    host.attach_error = SchemaMismatchError("another model")
    serving = await host.serve(trainer.ours)
    trainer.does("link.close()")
    await asyncio.wait_for(serving, on_clock(PATIENCE_S))
    assert trainer.received() == [Failed]
    assert host.told == []


@pytest.mark.parametrize("go", [Go(), None], ids=["node trains", "node ends"])
async def test_each_message_reaches_the_node_also_if_that_ends(trainer: Trainer, go) -> None:
    host = Host()
    host.go = go
    serving = await host.serve(trainer.ours)
    sent = [Ready(0, b"first", {"mask": b"12345678"}), FinalConsensus(b"last", {"mask": b"87654321"})]
    sent.append(Saved("model", "disk full"))
    trainer.does("os._exit(0)", after_sending=sent)
    await asyncio.wait_for(serving, on_clock(PATIENCE_S))
    assert host.told == [*sent, "stepped", "lost"]
    assert trainer.received() == [Attached]


async def test_a_frame_out_of_turn_is_refused(trainer: Trainer) -> None:
    host = Host()
    serving = await host.serve(trainer.ours)
    trainer.does("receive()", after_sending=[Attach(pid=trainer.process.pid, tensors=())])
    await asyncio.wait_for(serving, on_clock(PATIENCE_S))
    assert trainer.received() == [Attached, Failed]


@pytest.fixture
def zombie() -> Iterator[int]:
    """A process that has ended and that nobody has waited for."""
    with subprocess.Popen(["true"]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        yield process.pid


async def test_a_trainer_that_has_ended_before_it_was_answered_is_lost_and_nothing_else(zombie: int) -> None:
    host, (ours, theirs) = Host(), socket.socketpair()
    with theirs:
        theirs.sendall(pack(Attach(pid=zombie, tensors=TENSORS)))
    async with patiently(PATIENCE_S):
        await (await host.serve(ours))
    assert host.told == ["stepped", "lost"]


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Path:
    with tempfile.TemporaryDirectory() as folder:  # the path of `tmp_path` may be too long for a socket
        monkeypatch.setattr(tempfile, "tempdir", folder)
        yield Path(folder)


async def test_only_the_folders_of_killed_daemons_are_removed(place: Path) -> None:
    killed, running = TrainerSocket(socket.socket.close), TrainerSocket(socket.socket.close)
    os.close(killed._lock)  # as the kernel does
    other = killed.path.parent.with_name(killed.path.parent.name + "-with-more")
    (other / "daemon").mkdir(parents=True)
    new = TrainerSocket(socket.socket.close)
    assert {*os.listdir(place)} == {each.name for each in (running.path.parent, new.path.parent, other)}
    shutil.rmtree(other)
    for each in (running, new):
        each.close()
    assert not os.listdir(place)
    killed._lock = os.open(place, os.O_RDONLY)
    killed.close()


async def test_a_link_in_place_of_a_folder_is_not_followed(place: Path, tmp_path: Path) -> None:
    first = TrainerSocket(socket.socket.close)
    (tmp_path / "daemon").write_text("the user's own")
    first.path.parent.with_name(first.path.parent.name + "-link").symlink_to(tmp_path)
    TrainerSocket(socket.socket.close).close()
    first.close()
    assert (tmp_path / "daemon").exists()
