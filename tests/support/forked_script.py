"""Start the scripts of daemons quickly, by forking a process that has already imported what they need.

The daemon's own shim (`daemon/script/shim.py`) starts and ends the script as ever, but runs in a fork, too, and goes on
as the script where it would replace itself by a new interpreter.
"""

from __future__ import annotations

import asyncio
import io
import os
import random
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

from adpsgd_node.daemon.script import shim
from support.fork_server import Forked, ForkServer, program_socket, run, serve

__all__ = ["MARK", "start_scripts_by"]

MARK = "NODE_PROCESS_TEST"
"""Environment variable that identifies all processes of one test. It is also the name of those forked, as the kernel
does not show their environment."""
MODULES = (
    "adpsgd_node.checkpoint.model_file",
    "adpsgd_node.model_buffer",
    "adpsgd_node.trainer.interruptions.emulation",
    "adpsgd_node.trainer.link",
    "adpsgd_node.trainer.interruptions.pause",
    "numpy.random",
)
LAUNCHER = "torch.distributed.run"
"""The module of torchrun, which starts the ranks of a script."""


def start_scripts_by(requests: int) -> None:
    """Make the supervisor of this process start scripts by forks. requests: the socket of the server."""
    from adpsgd_node.daemon.script import supervise

    server = ForkServer(socket.socket(fileno=requests))

    def start(_: Sequence[str], *, stdin: io.BufferedWriter, pass_fds: Sequence[int], **__: Any) -> Forked:
        (out, to_out), (error, to_error), (held, hold) = os.pipe(), os.pipe(), os.pipe()
        process = server.fork({}, os.getcwd(), [stdin.fileno(), to_out, to_error, *pass_fds, held])
        for descriptor in (to_out, to_error, held):
            os.close(descriptor)
        # A real child keeps its id until the daemon reaps it. A fork does not, so it waits until the daemon watches it.
        asyncio.get_running_loop().call_soon(os.close, hold)
        process.stdout, process.stderr = os.fdopen(out, "rb"), os.fdopen(error, "rb")
        return process

    supervise.subprocess = SimpleNamespace(**{**vars(subprocess), "Popen": start})


class Begin(BaseException):
    """Leaves the shim's code in the process that is to be the script."""

    def __init__(self, command: Sequence[bytes], environment: dict[bytes, bytes]) -> None:
        self.command = [os.fsdecode(part) for part in command]
        self.environment = environment


def run_shim(control: int, link: int) -> Begin:
    """Run the shim to its end, which is that of this process. Returns in the script's process."""
    execve, leave = os.execve, os._exit

    def begin(program: bytes, command: Sequence[bytes], environment: dict[bytes, bytes]) -> NoReturn:
        if os.fsdecode(program) != sys.executable or b"LD_PRELOAD" in environment:
            execve(program, command, environment)
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # until `renew` has reset the handlers
        raise Begin(command, {**environment, b"ADPSGD_TRAINER_FD": b"%d" % link})

    def stay(code: int) -> NoReturn:
        if isinstance(error := sys.exc_info()[1], Begin):  # the shim ends what could not become the script
            raise error
        leave(code)

    sys.argv = ["shim", str(control), str(link)]
    os.execve, os._exit = begin, stay
    try:
        shim.main()
    except Begin as script:
        os.execve, os._exit = execve, leave
        return script
    return leave(0)


def renew(link: int = 2) -> None:
    """Give this process the state in which a new interpreter would be.

    link: a descriptor to keep, besides those of stdin, stdout and stderr.
    """
    os.closerange(3, link)
    os.closerange(link + 1, os.sysconf("SC_OPEN_MAX"))
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    Path("/proc/self/comm").write_text(os.environ.get(MARK, "python"))
    sys.stdin = sys.__stdin__ = io.TextIOWrapper(io.BufferedReader(io.FileIO(0, closefd=False)))
    sys.stdout = sys.__stdout__ = io.TextIOWrapper(io.FileIO(1, "w", closefd=False), write_through=True)
    sys.stderr = sys.__stderr__ = io.TextIOWrapper(
        io.FileIO(2, "w", closefd=False), errors="backslashreplace", write_through=True
    )
    random.seed()
    sys.modules["numpy.random"].seed()
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def fork_ranks(command: list[str]) -> list[str]:
    """Make torchrun start its ranks by forking this process, which has no threads yet.

    Returns the command line to run: torchrun's own, or in a fork that of a rank.
    """
    from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler

    ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        ours.close()
        command, _ = serve(its)
        renew()
        return command
    its.close()
    server = ForkServer(ours)

    def start(args: Sequence[str], env: dict[str, str], stdout: Any, stderr: Any, **_: Any) -> Forked:
        files = [0, stdout.fileno() if stdout else 1, stderr.fileno() if stderr else 2]
        return server.fork(env, os.getcwd(), files, *args)

    subprocess_handler.Popen = start
    return command


if __name__ == "__main__":
    given, sockets = serve(program_socket(), MODULES)
    if given:  # a script that starts its own daemon
        renew()
        run(given)
    to_daemon, to_trainer, until_watched = sockets
    os.read(until_watched, 1)
    os.close(until_watched)
    begun = run_shim(to_daemon, to_trainer)
    os.environb.clear()
    os.environb.update(begun.environment)
    renew(to_trainer)
    run(fork_ranks(begun.command) if LAUNCHER in begun.command else begun.command)
