"""Fork processes that have imported their modules already.

A node's imports take 0.5 s of processor time, those of a script up to 3 s, and the tests start several hundred nodes.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import IO, Any, BinaryIO, NoReturn

from support.readable import readable

__all__ = ["DELAY", "ForkServer", "Forked", "program_socket", "run", "serve"]

DELAY = "FORK_DELAY_S"
"""Environment variable with the seconds that a fork waits before it runs its command."""

TESTS = Path(__file__).parents[1]
MESSAGE_LIMIT = 1 << 17
FILE_LIMIT = 16
_NUMBER = struct.Struct("i")


class Forked:
    """A forked process, with the part of `subprocess.Popen` that nodes and tests use."""

    def __init__(self, told: BinaryIO) -> None:
        (self.pid,) = _NUMBER.unpack(told.read(_NUMBER.size))
        self.returncode: int | None = None
        self.stdout: IO[bytes] | None = None
        self.stderr: IO[bytes] | None = None
        self._told = told

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):  # it still runs
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not readable(self._told.fileno(), timeout):
                raise subprocess.TimeoutExpired("a forked process", timeout or 0.0)
            (self.returncode,) = _NUMBER.unpack(self._told.read(_NUMBER.size))
            self._told.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """The client of a process that forks itself on request; that process ends with the last of its clients."""

    def __init__(self, requests: socket.socket) -> None:
        self._requests = requests
        self._loaded: set[str] = set()

    @classmethod
    def start(cls, program: str) -> ForkServer:
        """Start the server. `program`: the module that calls `serve`, with its socket's descriptor as argument."""
        ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        path = os.pathsep.join([str(TESTS), os.environ.get("PYTHONPATH", "")])
        with its:
            command = [sys.executable, "-P", "-m", program, str(its.fileno())]
            subprocess.Popen(command, pass_fds=[its.fileno()], env={**os.environ, "PYTHONPATH": path})
        return cls(ours)

    def fileno(self) -> int:
        return self._requests.fileno()

    def load(self, modules: Iterable[str]) -> None:
        """Import modules into the server, and wait until it has: it would keep a node waiting."""
        if missing := set(modules) - self._loaded:
            self._requests.send(json.dumps(sorted(missing)).encode())
            self._requests.recv(1)
            self._loaded |= missing

    def fork(self, environment: Mapping[str, str], folder: str, files: Sequence[int], *words: str) -> Forked:
        """Fork the server into a session of its own. `files`: stdin, stdout, stderr, and what else `serve` returns."""
        told, tell = os.pipe()
        request = {"environment": dict(environment), "folder": folder, "words": words}
        socket.send_fds(self._requests, [json.dumps(request).encode()], [tell, *files])
        os.close(tell)
        return Forked(os.fdopen(told, "rb", buffering=0))


def program_socket() -> socket.socket:
    """Return the socket that the program of `ForkServer.start` is to serve."""
    sys.path.remove(str(TESTS))  # not for the forks
    return socket.socket(fileno=int(sys.argv[1]))


def serve(requests: socket.socket, modules: Iterable[str] = ()) -> tuple[list[str], list[int]]:
    """Be the server until its last client has ended. Returns in forks alone: the request's words and further files."""
    if modules:
        _load(modules)
    while True:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the processes in between are not waited for
        message, files, _, _ = socket.recv_fds(requests, MESSAGE_LIMIT, FILE_LIMIT)
        if not message:
            os._exit(0)
        request: Any = json.loads(message)
        if isinstance(request, list):
            _load(request)
            requests.send(b"!")
        elif os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            requests.close()
            return request["words"], _begin(files[0], files[1:], request["environment"], request["folder"])
        for file in files:
            os.close(file)


def _load(modules: Iterable[str]) -> None:
    gc.disable()  # imports leave little garbage
    for module in modules:
        with contextlib.suppress(ImportError):  # who needs it says so
            importlib.import_module(module)
    gc.freeze()  # garbage collection would write to the shared memory, and so copy it
    gc.enable()


def _begin(tell: int, files: list[int], environment: Mapping[str, str], folder: str) -> list[int]:
    """Fork again: the child returns. The parent reports the child's process id, later its exit code, and ends."""
    if pid := os.fork():
        os.closerange(0, tell)
        os.closerange(tell + 1, max(files) + 1)  # who reads what the child writes must see its end
        os.write(tell, _NUMBER.pack(pid))
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        with contextlib.suppress(BrokenPipeError):  # nobody wants to know
            os.write(tell, _NUMBER.pack(code))
        os._exit(0)
    os.close(tell)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a suite that runs in the background ignores it
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # likewise under nohup
    os.setsid()
    os.chdir(folder)
    for number, file in enumerate(files[:3]):
        os.dup2(file, number)
        os.close(file)
    os.environ.clear()
    os.environ.update(environment)
    return files[3:]


def run(command: Sequence[str]) -> NoReturn:
    """Do in a fork what the interpreter does with this command line, and end.

    The interpreter alone is not dismantled: that takes as long as the rest of a short node.
    """
    code: object = 0
    try:
        time.sleep(float(os.environ.get(DELAY, "0")))  # as on a busy machine; see `Nodes.start`
        _execute(command)
    except SystemExit as end:
        code = end.code
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
        code = -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    threading.excepthook = lambda _: None  # Python would have stopped the daemon threads, which miss their variables
    sys.modules["__main__"].__dict__.clear()  # closes the script's files, and ends its loaders
    gc.collect()
    if not isinstance(code, int | None):
        print(code, file=sys.stderr)
        code = 1
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # nobody reads it any more
            stream.flush()
    if code == -signal.SIGINT:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    os._exit((code or 0) & 0xFF)


def _execute(command: Sequence[str]) -> None:
    safe = command[1] == "-P"
    file, *rest = command[2 if command[1] in ("-P", "-u") else 1 :]
    if file == "-m":
        sys.path[:0] = [] if safe else [os.getcwd()]
        sys.argv = rest
        runpy._run_module_as_main(rest[0])  # type: ignore[attr-defined]
        return
    sys.path[:0] = [] if safe else [str(Path(file).resolve().parent)]
    sys.argv = [file, *rest]
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__dict__.update(__file__=file, __builtins__=builtins)
    exec(compile(Path(file).read_bytes(), file, "exec"), main.__dict__)
