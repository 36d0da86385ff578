"""One life of a node: the process of its daemon, from start to end, and its scripts."""

from __future__ import annotations

import asyncio
import contextvars
import os
import shutil
import signal
import socket
import tempfile
import traceback
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from adpsgd_node.config import compose
from adpsgd_node.daemon.app import App
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.script.script import Script
from adpsgd_node.daemon.script.supervise import Exited, GaveUp, Started, SupervisorConfig, SupervisorEvent
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.ids import Address
from adpsgd_node.net.transport import Method, Stream, StreamHandler, StreamMethod, UnaryHandler
from lifecycle import script as user_script
from lifecycle.host import Said
from lifecycle.machine import LIFE, Machine, ProcessEnd
from lifecycle.strand import Killed, Strand
from support.memory_net.transport import MemoryTransport

__all__ = ["MemoryLife"]

SIGTERM_CODE = 143
ScriptMain = Callable[[Sequence[str], float, Callable[[str], object]], None]


class MemoryLife:
    """`adpsgd-node up OPTIONS SCRIPT`, started in this process. `code` is its exit code, -9 when killed."""

    def __init__(
        self,
        machine: Machine,
        name: str,
        options: Mapping[str, object],
        script: Sequence[str],
        load_s: float = 0.0,
        main: ScriptMain = user_script.main,
    ) -> None:
        """main: what the script does, called with its arguments, `load_s`, and what takes the lines that it prints."""
        self.name = name
        self.code: int | None = None
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """All that run for this process, in the order in which they began."""
        self.app: App | None = None
        self.config = compose(NodeConfig, None, {"name": name, **options}, {})
        self.supervised: _Supervisor | None = None
        self.said = Said()
        self.load_s = load_s
        self.clock_s = 0.0
        """Seconds by which its wall clock is fast."""
        self.main = main
        self._machine = machine
        self._script = tuple(script)
        self._ended = asyncio.Event()
        self._address = self.config.network.listen
        context = contextvars.copy_context()
        context.run(LIFE.set, self)
        context.run(asyncio.ensure_future, self._run())

    async def ended(self, within_s: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._ended.wait()
        return self._ended.is_set()

    def terminate(self) -> None:
        """Send it SIGTERM."""
        if self.app is not None and self.code is None:
            context = contextvars.copy_context()
            context.run(LIFE.set, self)
            context.run(self.app._stop._on_signal, signal.SIGTERM)

    async def kill(self) -> None:
        """Send it SIGKILL: from this moment on it changes nothing, neither on its disk nor for others."""
        if self.code is None:
            self.code = -signal.SIGKILL
            await self._vanish()
            self._ended.set()

    @property
    def phase(self) -> str:
        node = getattr(self.app, "_node", None)
        return "" if node is None else node.phase.name

    def heard(self, line: str) -> None:
        """Take one line that its script prints."""
        self._machine.note(f"[script] {line}", self.name)
        self.said.take(line)

    # What `Machine` has the node's code find

    def transport(self, listen: Address) -> MemoryTransport:
        return _Transport(self, self._machine, listen)

    def supervisor(self, *args: Any, **kwargs: Any) -> _Supervisor:
        self.supervised = _Supervisor(self, self._machine, *args, **kwargs)
        return self.supervised

    def script_end(self) -> int:
        assert self.supervised is not None
        return os.dup(self.supervised.end)

    async def _run(self) -> None:
        self.app = App(self.config, self._script, None, _Writer(self._machine))  # type: ignore[arg-type]
        try:
            code = await self.app.main()
        except ProcessEnd as end:
            self.code = code = end.code
            await asyncio.shield(self._vanish())
        except asyncio.CancelledError:
            return
        except BaseException as error:
            self._machine.note("".join(traceback.format_exception(error)))
            self._machine.defects.append(repr(error))
            code = 1
        if self.code is None:
            self.code = code
        await self._cancel_tasks()
        self._machine.note(f"ended with {self.code}")
        self._ended.set()

    async def _vanish(self) -> None:
        """Take it down without a trace: what its code does while it is unwound reaches neither network nor disk."""
        self._machine.network.crash(self._address)
        folder = self.config.folder
        with tempfile.TemporaryDirectory(dir=folder.parent) as aside:
            kept = Path(aside) / "kept"
            if folder.exists():
                shutil.copytree(folder, kept)
            if self.supervised is not None:
                self.supervised.kill()
            await self._cancel_tasks()
            node = getattr(self.app, "_node", None)
            if node is not None:
                node.checkpointing.close()
                node.session.membership.close()
            if kept.exists():
                shutil.rmtree(folder, ignore_errors=True)
                kept.rename(folder)

    async def _cancel_tasks(self) -> None:
        own = asyncio.current_task()
        while tasks := [task for task in self.tasks if task is not own]:
            for task in tasks:
                task.cancel()
            await asyncio.sleep(0)  # lets the others run


class _Transport(MemoryTransport):
    """Has handlers run in the process that answers, not in that of the caller."""

    def __init__(self, life: MemoryLife, machine: Machine, listen: Address) -> None:
        super().__init__(machine.network, listen)
        self._life = life

    async def serve(
        self, unary: Mapping[Method, UnaryHandler], streams: Mapping[StreamMethod, StreamHandler]
    ) -> Address:
        return await super().serve(
            {method: self._own(handler) for method, handler in unary.items()},
            {method: self._own(handler) for method, handler in streams.items()},
        )

    def _own(self, handler: Callable[[Any], Awaitable[Any]]) -> Callable[[Any], Any]:
        return lambda what: _Handling(self._life, handler, what)


@dataclass(frozen=True, slots=True)
class _Handling:
    """One call or stream that a node answers. It may be cancelled before it begins, as a coroutine could not be."""

    life: MemoryLife
    handler: Callable[[Any], Awaitable[Any]]
    what: bytes | Stream

    def __await__(self) -> Generator[Any, None, Any]:
        return self._handle().__await__()

    async def _handle(self) -> Any:
        task = asyncio.current_task()
        assert task is not None
        caller = LIFE.get(None)
        if caller is not None:
            caller.tasks.pop(task, None)
        LIFE.set(self.life)
        self.life.tasks[task] = None
        try:
            return await self.handler(self.what)
        finally:
            self.life.tasks.pop(task, None)


class _Supervisor:
    """Does what `daemon.script.supervise.Supervisor` does, with a strand in the place of a process."""

    def __init__(
        self,
        life: MemoryLife,
        machine: Machine,
        script: Script,
        sink: object,
        on_event: Callable[[SupervisorEvent], None],
        *,
        environment: Mapping[str, str],
        config: SupervisorConfig,
        warnings: object,
    ) -> None:
        del sink, environment, warnings
        self.end = os.eventfd(0, os.EFD_NONBLOCK)
        """Readable once the running attempt is over."""
        self._life = life
        self._machine = machine
        self._script = script
        self._on_event = on_event
        self._config = config
        self._attached = False
        self._stopping = asyncio.Event()
        self._strand: Strand | None = None
        self._over = asyncio.Event()
        self._code: int | None = 0

    @property
    def pid(self) -> int | None:
        return None if self._strand is None else os.getpid()

    def mark_attached(self) -> None:
        self._attached = True

    def mark_stepped(self) -> None:
        """Its script fails by signals alone, which may pass."""

    async def run(self, progress: Callable[[], int], wants_restart: object = None) -> Exited | None:
        del progress, wants_restart
        restarts, attempt, exited = 0, 0, None
        while not self._stopping.is_set():
            attempt += 1
            exited = await self._attempt(attempt)
            if exited.succeeded or self._stopping.is_set():
                break
            if restarts >= self._config.max_restarts:
                self._on_event(GaveUp(exited, restarts))
                break
            restarts += 1
            with suppress(TimeoutError):
                async with asyncio.timeout(self._config.backoff_before(restarts)):
                    await self._stopping.wait()
        return exited

    def disable_restarts(self) -> None:
        self._stopping.set()

    async def stop(self, grace_s: float) -> None:
        """A script that does not handle SIGTERM ends of it at once."""
        self._stopping.set()
        self.kill()

    def kill(self) -> None:
        if self._strand is not None:
            strand, self._strand = self._strand, None
            header = self._header()
            state = None if header is None else header.trainer_state
            strand.kill()
            if header is not None:
                header.trainer_state = state  # unwound, it let go of its node; killed, it could not have

    def _header(self) -> Any:
        node = getattr(self._life.app, "_node", None)
        model_buffer = None if node is None else node.training.model_buffer
        return None if model_buffer is None else model_buffer.header

    async def _attempt(self, attempt: int) -> Exited:
        loop, life = asyncio.get_running_loop(), self._life
        self._attached, self._code, began = False, 0, loop.time()
        self._over.clear()
        with suppress(BlockingIOError):
            os.eventfd_read(self.end)
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        arguments = self._script.argv[2:]
        strand = Strand(lambda: life.main(arguments, life.load_s, life.heard), self._ended, self._script.name)
        strand.link_fd = theirs.detach()
        self._strand = strand
        self._on_event(Started(os.getpid(), ours, attempt))
        strand.begin()
        await self._over.wait()
        signal_name = "SIGTERM" if self._code is None else None
        exited = Exited(self._code, signal_name, self._attached, loop.time() - began)
        self._on_event(exited)
        return exited

    def _ended(self, error: BaseException | None) -> None:
        killed = isinstance(error, Killed)
        self._strand = None
        if error is not None and not killed:
            self._machine.note(f"script raised {type(error).__name__}: {error}")
            if not isinstance(error, AdpsgdError):
                self._machine.note("".join(traceback.format_exception(error)))
        self._code = None if killed else int(error is not None)
        os.eventfd_write(self.end, 1)
        self._over.set()


class _Writer:
    """Takes what the node would write to its terminal."""

    for_people = False

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def write(self, channel: object, line: bytes) -> None:
        self._machine.note(line.decode(errors="replace"))

    def error(self, line: str) -> None:
        self._machine.note(line)

    def tell(self, line: str) -> None:
        """There is no terminal for people."""

    def live(self, line: str, *, over_prompt: bool = False) -> None:
        """There is no terminal for people."""

    def open_copy(self, path: Path) -> None:
        """The machine notes all that is said."""

    def close(self, timeout_s: float) -> bool:
        return True
