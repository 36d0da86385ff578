"""The machine around the nodes of one process: its clock, its processes, its disks and its network.

What ships is what runs: `daemon.app.App` and all below it, and the script's `adpsgd_node.join`. Replaced is only what
an operating system gives them: time, threads, the end of a process, servers for people, and gRPC.
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
import importlib.metadata
import logging
import os
import select
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import safetensors.torch
import torch

import adpsgd_node.config as config_module
import adpsgd_node.daemon.app as app_module
import adpsgd_node.trainer.attach as attach_module
from adpsgd_node.daemon.lifecycle import script_runner
from adpsgd_node.ids import Address
from adpsgd_node.resume import script_memory
from adpsgd_node.resume.files import file_watch
from adpsgd_node.system import process_handle
from lifecycle.clock import DescriptorClockLoop
from lifecycle.strand import StrandPoll, strand_here
from support.memory_net.fault import LinkFault
from support.memory_net.network import MemoryNetwork

__all__ = ["LIFE", "Machine", "ProcessEnd", "owned", "virtual_machine"]

TaskFactory = Callable[..., asyncio.Task[Any]]

LIFE: contextvars.ContextVar[Any] = contextvars.ContextVar("life")
"""Whose process the running code belongs to (`life.Life`)."""

DELAY_S = 0.002


class ProcessEnd(BaseException):
    """Stands for `os._exit`."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class Machine:
    """Everything that several nodes share. `log` has all they said, with the time and who said it."""

    def __init__(self, disk: Path, seed: int, network: MemoryNetwork | None) -> None:
        """network: None: one without faults, with short delays."""
        self.loop = loop = DescriptorClockLoop()
        self.folder = disk / "outputs"
        """For the nodes' outputs."""
        if network is None:
            network = MemoryNetwork(seed)
            network.set_fault(LinkFault(delay_min_s=DELAY_S / 2, delay_max_s=DELAY_S))
        self.network = network
        self.full: set[Path] = set()
        """Folders whose disk is full."""
        self.log: list[str] = []
        self.defects: list[str] = []
        """What failed in a timer or reader of any node."""
        self._temporary = disk / "temporary"
        self.folder.mkdir()
        self._temporary.mkdir()
        self._began = time.time()
        loop.set_task_factory(owned(_make_task))
        loop.set_exception_handler(self._on_error)

    def note(self, text: str, name: str = "") -> None:
        """Write one line to the log, as said by a node; by default the one whose code this is."""
        life = LIFE.get(None)
        self.log.append(f"{self.loop.now:8.3f} {name or ('' if life is None else life.name):2} {text}")

    @contextmanager
    def _in_place(self) -> Iterator[None]:
        replaced = [
            patch.object(tempfile, "tempdir", str(self._temporary)),
            patch.object(os, "_exit", _exit),
            patch.object(os, "fsync", self._fsync),
            patch.object(process_handle, "_start_watching", _start_watching),
            patch.object(importlib.metadata, "distribution", cache(_distribution)),  # it reads a file each time
            patch.object(config_module, "get_type_hints", cache(config_module.get_type_hints)),
            patch.object(time, "sleep", _sleeping(time.sleep)),
            patch.object(time, "time", self._wall_s),
            patch.object(time, "time_ns", lambda: int(self._wall_s() * 1e9)),
            patch.object(time, "monotonic", lambda: self.loop.now),
            patch.object(time, "perf_counter", lambda: self.loop.now),
            patch.object(select, "poll", StrandPoll),
            patch.object(threading.Thread, "start", _starting(threading.Thread.start)),
            patch.object(app_module, "GrpcTransport", self._transport),
            patch.object(app_module, "HttpServer", _NoServer),
            patch.object(app_module, "CommandFiles", _NoPresence),
            patch.object(script_runner, "Supervisor", _supervisor),
            patch.object(attach_module, "trainer_fd", lambda: strand_here().link_fd),  # type: ignore[union-attr]
            # What a script leaves to the next `join` of its process would reach another node's script here.
            patch.object(attach_module.DaemonLink, "keep", lambda _: None),
            patch.object(attach_module.DaemonLink, "reuse", lambda: None),  # what a node of another test has left
            # A script may guard its files until its process ends. Here, that must not reach into later tests.
            patch.object(file_watch.WATCHED, "files", None),
            patch.object(file_watch.FileWatch, "_is_ours", _outside_scripts(file_watch.FileWatch._is_ours)),
            patch.object(script_memory, "atexit", SimpleNamespace(register=lambda _: None, unregister=lambda _: None)),
        ]
        logger = logging.getLogger("adpsgd_node")
        handler = _ToLog(self)
        before = logger.level, logger.propagate
        logger.addHandler(handler)
        logger.setLevel(logging.INFO)
        logger.propagate = False
        try:
            for each in replaced:
                each.start()
            with file_watch.patch(os, torch.serialization, safetensors.torch):
                yield
        finally:
            for each in reversed(replaced):
                each.stop()
            logger.removeHandler(handler)
            logger.setLevel(before[0])
            logger.propagate = before[1]

    def _wall_s(self) -> float:
        """Return what the wall clock shows to the running code."""
        life = LIFE.get(None)
        return self._began + self.loop.now + (0.0 if life is None else life.clock_s)

    def _transport(self, listen: Address, **_: object) -> Any:
        return LIFE.get().transport(listen)

    def _fsync(self, fd: int) -> None:
        """What is written reaches the disk here at the latest; this is where a full one says so."""
        if self.full:
            path = Path(os.readlink(f"/proc/self/fd/{fd}"))
            if any(folder in path.parents for folder in self.full):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _on_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        text = f"{context.get('message')}: {error!r}"
        if not isinstance(error, ProcessEnd):
            self.note(text)
            if "handle" in context:
                self.defects.append(text)


@contextmanager
def virtual_machine(seed: int = 0, network: MemoryNetwork | None = None) -> Iterator[Machine]:
    """Yield a machine that all code of this process finds instead of the real one."""
    disk = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # nothing needs to survive a power cut
    with tempfile.TemporaryDirectory(prefix="machine-", dir=disk) as folder:
        machine = Machine(Path(folder), seed, network)
        with machine._in_place(), closing(machine.loop):
            yield machine


class _NoServer:
    """Stands for the servers that people ask: nobody does."""

    def __init__(self, *_: object, **__: object) -> None:
        pass

    async def start(self) -> Address:
        return Address("127.0.0.1:1")

    async def close(self) -> None:
        pass


class _NoPresence:
    """Stands for what commands find a node by: nobody looks, and each node has its name on a machine of its own."""

    holds_name = False

    def __init__(self, *_: object, **_more: object) -> None:
        pass

    def lock_name(self) -> None:
        pass

    async def open(self) -> None:
        pass

    async def keep(self) -> None:
        pass

    async def close(self) -> None:
        pass


class _ToLog(logging.Handler):
    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self._machine = machine

    def emit(self, record: logging.LogRecord) -> None:
        fields = getattr(record, "fields", {})
        values = "".join(f" {name}={value}" for name, value in fields.items())
        self._machine.note(f"{record.levelname} {record.name.rpartition('.')[2]}: {record.getMessage()}{values}")
        if record.exc_info:
            self._machine.note(logging.Formatter().formatException(record.exc_info))


def owned(make: TaskFactory) -> TaskFactory:
    """Return a task factory that also lists each task in the life whose code has started it."""

    def start(loop: asyncio.AbstractEventLoop, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = make(loop, coro, **options)
        life = LIFE.get(None)
        if life is not None:
            life.tasks[task] = None
            task.add_done_callback(lambda done: life.tasks.pop(done, None))
        return task

    return start


def _make_task(loop: asyncio.AbstractEventLoop, coro: Any, **options: Any) -> asyncio.Task[Any]:
    return asyncio.Task(coro, loop=loop, **options)


def _supervisor(*args: Any, **kwargs: Any) -> Any:
    return LIFE.get().supervisor(*args, **kwargs)


def _distribution(name: str) -> SimpleNamespace:
    return SimpleNamespace(version=importlib.metadata.Distribution.from_name(name).version)


def _exit(code: int) -> None:
    raise ProcessEnd(code)


def _start_watching(*_: object) -> int:
    """Give the daemon what tells the end of its script; a script is ended with its daemon, and needs no such thing."""
    return os.eventfd(0) if strand_here() else LIFE.get().script_end()


def _sleeping(real: Any) -> Any:
    def sleep(seconds: float) -> None:
        strand = strand_here()
        real(seconds) if strand is None else strand.sleep(seconds)

    return sleep


def _outside_scripts(real: Any) -> Any:
    """A daemon has a process of its own, so no script sees what it does to files."""
    return lambda watch: strand_here() is None or real(watch)


def _starting(real: Any) -> Any:
    def start(thread: threading.Thread) -> None:
        if strand_here() is None:
            real(thread)
        else:  # what a script leaves to a thread is done at once
            thread._started.set()  # type: ignore[attr-defined]
            thread.run()
            thread._is_stopped = True  # type: ignore[attr-defined]

    return start
