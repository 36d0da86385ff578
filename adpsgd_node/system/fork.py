"""Call a function in a fork of this process, so that what it changes in memory and in open files is undone."""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import signal
import stat
from collections.abc import Callable
from multiprocessing import Pipe
from typing import TypeVar

T = TypeVar("T")


def call_in_fork(work: Callable[[], T], timeout_s: float) -> T:
    """Return the result of `work`. Raises `OSError` if `work` fails or takes too long, or no process can be started."""
    receiver, sender = Pipe(duplex=False)
    with receiver, sender:
        if (child := os.fork()) == 0:
            try:
                signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the handlers are the parent's
                gc.disable()  # or else the finalizers of the parent's garbage would run twice
                _separate_descriptors(sender.fileno())
                sender.send(work())
            finally:
                os._exit(0)
        sender.close()
        try:
            if not receiver.poll(timeout_s):
                raise TimeoutError(f"no result within {timeout_s:g} s")
            result: T = receiver.recv()
        except EOFError:
            raise ChildProcessError("the process has ended without a result") from None
        finally:
            with contextlib.suppress(ProcessLookupError, ChildProcessError):  # the program may reap its children
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, 0)
        return result


def _separate_descriptors(kept: int) -> None:
    """Stop sharing positions in files, and connections, with the parent.

    Files that can be read are opened again, for reading only. Other files, pipes, sockets and the standard streams
    lead to /dev/null. Folders and devices stay.
    """
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        try:
            mode = os.fstat(descriptor).st_mode
        except OSError:  # the descriptor by which the folder was listed
            continue
        is_standard = descriptor <= 2
        if descriptor == kept or (not is_standard and (stat.S_ISDIR(mode) or stat.S_ISCHR(mode))):
            continue
        is_readable = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
        if stat.S_ISREG(mode) and is_readable and not is_standard:
            own = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY)
            os.lseek(own, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
        else:
            own = os.open(os.devnull, os.O_RDWR)
        os.dup2(own, descriptor)
        os.close(own)
