"""Simulate the daemon's end of a trainer's link, in a thread of the test process."""

from __future__ import annotations

import os
import select
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from adpsgd_node.ids import RunId
from adpsgd_node.model_buffer import Layout, ModelBuffer, SharedModelBuffer, StagedModelBuffer, TrainerState
from adpsgd_node.model_buffer.assigned_table import Supply
from adpsgd_node.trainer.link import DaemonLink
from adpsgd_node.wire.trainer import (
    LENGTH_BYTES,
    Agreed,
    Attach,
    Attached,
    Failed,
    FinalConsensus,
    Go,
    Ready,
    Saved,
    TrainerFrame,
    decode,
    frame_length,
    pack,
)
from support.patience import on_clock

JOIN_LIMIT_S = 20.0
POLL_MS = 20.0
"""Milliseconds between two checks whether a silent trainer has detached."""


@dataclass
class FakeDaemon:
    """Answers a trainer as the protocol says; `start` returns the descriptor to pass as ADPSGD_TRAINER_FD."""

    chunk_bytes: int = 64
    output: str = ""
    daemon_pid: int = field(default_factory=os.getpid)
    model_buffer: ModelBuffer | None = None
    """The model buffer of an earlier trainer: if set, the trainer is told to resume."""
    adopt: Callable[[ModelBuffer], None] | None = None
    """Writes a peer's parameters to `live` before Go."""
    refuse_attach: Failed | None = None
    refuse_go: Failed | None = None
    refuse_agreement: Failed | None = None
    before_agreed: Callable[[ModelBuffer], None] | None = None
    """Called between Reconcile and Agreed, for example for last exchanges."""
    descriptors_sent: int = 3
    state_folder: str = ""
    """Folder in which the trainer writes its part of a checkpoint."""
    script_folder: str = ""
    edits: int = 0
    other_script_folders: tuple[str, ...] = ()
    restore: str = ""
    """The trainer's part of a checkpoint, from which it resumes."""
    target_steps: int = 0
    slow_factor: float = 1.0
    emulate_step_s: float = 0.0
    drain_timeout_s: float = 0.0
    steps_total: int = 30
    """Steps of the whole run, as sent with Agreed."""
    best: str = ""
    """File with the model of the run's best evaluation, which all nodes load at the end."""
    header_fields: dict[str, object] = field(default_factory=dict)
    """Values that the header has when the trainer gets Go."""

    def start(self) -> int:
        if left := DaemonLink.reuse():  # left by a node of another test
            left.close()
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        self._prepare(ours)
        self._thread = threading.Thread(target=self._serve, name="fake daemon")
        self._thread.start()
        return theirs.detach()

    def serve(self, ours: socket.socket) -> None:
        """Serve one trainer in this thread, until it closes its end."""
        self._prepare(ours)
        self._serve()

    def join(self) -> None:
        """Wait until the trainer has closed its end."""
        self._thread.join(on_clock(JOIN_LIMIT_S))
        if self._thread.is_alive():
            raise TimeoutError("the trainer did not close the link")

    def send(self, frame: TrainerFrame) -> None:
        self._ours.sendall(pack(frame))

    def hang_up(self) -> None:
        self._ours.shutdown(socket.SHUT_RDWR)

    def steps(self) -> int:
        """Return the number of steps that the trainer has reported since the last call."""
        try:
            return os.eventfd_read(self.step_event)
        except BlockingIOError:
            return 0

    def frame(self, kind: type[TrainerFrame]) -> TrainerFrame:
        return next(frame for frame in self.frames if isinstance(frame, kind))

    def _prepare(self, ours: socket.socket) -> None:
        self._ours = ours
        self._readable = select.poll()  # select() knows no descriptor above 1023
        self._readable.register(ours, select.POLLIN)
        self.frames: list[TrainerFrame] = []
        self.step_event = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.wake_event = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._over = threading.Event()
        self._detached = False

    def _serve(self) -> None:
        tending = threading.Thread(target=self._tend, name="fake daemon's turns")
        tending.start()
        try:
            self._converse()
        finally:
            self._over.set()
            tending.join()

    def _tend(self) -> None:
        """Serve the model buffer only while the trainer waits for it: otherwise the test's own thread uses it."""
        while not self._over.wait(0.001):
            if self.model_buffer is not None and self.model_buffer.header.calls != self.model_buffer.header.answered:
                self.model_buffer.process_slots()
            if self.model_buffer is not None:  # it lets no run begin at a script's checkpoint
                self.model_buffer.header.begin_answered = self.model_buffer.header.begin_samples

    def _converse(self) -> None:
        with self._ours:
            while (frame := self._receive()) is not None:
                self.frames.append(frame)
                match frame:
                    case Attach():
                        self._attach(frame)
                    case Ready():
                        self._go()
                    case FinalConsensus():
                        self._agree()
                    case Saved():
                        pass

    def _attach(self, attach: Attach) -> None:
        if self.refuse_attach:
            self.send(self.refuse_attach)
            return
        resumed = self.model_buffer is not None
        layout = Layout.build(attach.tensors, self.chunk_bytes)
        if self.model_buffer is None:
            self.model_buffer = (StagedModelBuffer if attach.staged else SharedModelBuffer).create(layout)
        elif resumed:
            self.model_buffer.recover()
        self.model_buffer.header.drain_timeout_s = self.drain_timeout_s
        self.model_buffer.header.trainer_pid = 0
        self.model_buffer.header.assigned.supply = Supply.NONE  # it assigns no samples
        attached = Attached(
            daemon_pid=self.daemon_pid,
            node="n0",
            run_id=RunId("test-run"),
            schema=self.model_buffer.layout.schema,
            chunk_bytes=self.chunk_bytes,
            resumed=resumed,
            output=self.output,
            state_folder=self.state_folder,
            script_folder=self.script_folder,
            target_steps=self.target_steps,
            slow_factor=self.slow_factor,
            emulate_step_s=self.emulate_step_s,
        )
        message, fds = pack(attached), [self.model_buffer.fd, self.step_event, self.wake_event]
        # Sent in two parts: the trainer must wait for the whole frame, and keep the descriptors of the first part.
        socket.send_fds(self._ours, [message[:3]], fds[: self.descriptors_sent])
        self._ours.sendall(message[3:])

    def _go(self) -> None:
        for name, value in self.header_fields.items():
            setattr(self.model_buffer.header, name, value)
        if self.refuse_go:
            self.send(self.refuse_go)
            return
        if self.adopt:
            assert self.model_buffer is not None
            self.adopt(self.model_buffer)
        self.send(
            Go(
                adopted=self.adopt is not None,
                donor="n1" if self.adopt else "",
                restore=self.restore,
                edits=self.edits,
                other_script_folders=self.other_script_folders,
            )
        )

    def _agree(self) -> None:
        assert self.model_buffer is not None
        self.model_buffer.reclaim_deltas()
        if self.refuse_agreement:
            self.send(self.refuse_agreement)
            return
        if self.before_agreed:
            self.before_agreed(self.model_buffer)
        self.send(
            Agreed(consensus_distance=1e-4, steps_total=self.steps_total, samples_total=960, members=3, best=self.best)
        )

    def _receive(self) -> TrainerFrame | None:
        prefix = self._read(LENGTH_BYTES)
        if prefix is None:
            return None
        body = self._read(frame_length(prefix))
        return None if body is None else decode(body)

    def _has_detached(self) -> bool:
        """Return whether the trainer has detached; it keeps the connection, and may join again."""
        header = None if self.model_buffer is None or not self.frames else self.model_buffer.header
        detached = header is not None and header.trainer_pid > 0 and header.trainer_state is TrainerState.NONE
        before, self._detached = self._detached, detached
        return before and detached  # twice in a row: the trainer sets the two values one after the other

    def _read(self, count: int) -> bytes | None:
        read = b""
        while len(read) < count:
            try:
                while not self._readable.poll(POLL_MS):
                    if self._has_detached():
                        return None
                part = self._ours.recv(count - len(read))
            except OSError:  # the trainer has ended
                return None
            if not part:
                return None
            read += part
        return read
