"""Refuse training in a child process of the script, which `--auto` cannot follow, at the child's first step.

Until the script joins the run, it keeps an empty *report file*, whose path its children find in an environment
variable. Each child watches optimizer steps: a forked child from the fork on, and a new interpreter through
`child_startup/sitecustomize.py`. At a step, the child writes its refusal to the file, signals the script, and raises
`ConfigError`. The script raises the same error, because it might otherwise hide the child's output, ignore the child's
exit code, or wait for the child.

Children that make no optimizer step are not affected, nor is any child once the script has joined.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import sys
import time
from types import ModuleType
from typing import Any

from adpsgd_node.auto.after_import import AfterImport
from adpsgd_node.errors import ConfigError

_VARIABLE = "_ADPSGD_AUTO_SCRIPT"
"""Name of the environment variable that holds the script's process id, a colon, and the path of its report file."""
_STARTUP = os.path.join(os.path.dirname(os.path.abspath(__file__)), "child_startup")
_SIGNAL = signal.SIGURG
"""The signal that tells the script to read its report file.

Processes ignore this signal by default, so it does not harm a program that has replaced the script by `exec`.
"""
MAX_REPORT_LENGTH = 4096
"""Most characters of a report that are read."""
FIRST_STEP_S = 60.0
"""How long a script that has ended waits for its children's first step. The idle workers of a pool never make one."""

_script_pid = 0
"""Id of the process in which `--auto` runs the script; 0 in a new interpreter that the script has started."""
_report = ""
"""Path of the report file; empty if this process has none, or the script has joined."""
_waiting = False
"""Whether the script has yet to join."""
_watches_steps = False
"""Whether `watch_this_child` has taken effect in this process."""


def watch_children() -> None:
    """Make the children of this process refuse to train, until `stop_watching` is called."""
    import tempfile  # not at the top, as each child imports this module before its own program begins

    global _script_pid, _report, _waiting
    _script_pid, _waiting = os.getpid(), True
    try:
        descriptor, _report = tempfile.mkstemp(prefix="adpsgd-auto-")
    except OSError:  # no folder for temporary files: a child's training is then refused when the script ends
        return
    os.close(descriptor)
    # This runs after the exit handler of `multiprocessing`, which waits for a child that is slow to begin its training.
    atexit.register(stop_watching)
    os.environ[_VARIABLE] = f"{_script_pid}:{_report}"
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (_STARTUP, os.environ.get("PYTHONPATH"))))
    os.register_at_fork(after_in_child=watch_this_child)
    signal.signal(_SIGNAL, lambda *_: raise_if_refused())


def stop_watching() -> None:
    """Unblock waiting child processes, as the script trains in its own process or has ended. May be called again."""
    global _report, _waiting
    _waiting = False
    if not _report or is_fork():
        return
    with contextlib.suppress(FileNotFoundError):
        os.unlink(_report)
    _report = ""
    os.environ.pop(_VARIABLE, None)
    others = [folder for folder in os.environ.pop("PYTHONPATH", "").split(os.pathsep) if folder != _STARTUP]
    if any(others):
        os.environ["PYTHONPATH"] = os.pathsep.join(others)


def raise_if_refused() -> None:
    """Raise `ConfigError` in the script if one of its children has begun to train."""
    if _report and not is_fork():
        with contextlib.suppress(FileNotFoundError), open(_report, encoding="utf-8", errors="replace") as file:
            if refusal := file.readline(MAX_REPORT_LENGTH).strip():
                raise ConfigError(refusal)


def await_first_step() -> None:
    """Wait for the children that the script has left running, so that their refusal becomes its error."""
    if (multiprocessing := sys.modules.get("multiprocessing")) is not None:
        deadline = time.monotonic() + FIRST_STEP_S
        for child in multiprocessing.active_children():
            if not child.daemon:
                child.join(max(0.0, deadline - time.monotonic()))


def is_watching() -> bool:
    """Return whether the script has yet to begin a training that `--auto` follows."""
    return _waiting


def is_fork() -> bool:
    """Return whether this process is a fork of the script, such as a DataLoader's worker."""
    return _script_pid not in (0, os.getpid())


def watch_this_child() -> None:
    """Check the optimizer steps of this process, once it has imported torch."""
    global _watches_steps
    if not _watches_steps and _VARIABLE in os.environ:
        _watches_steps = True
        AfterImport(["torch"], _watch_steps).start()


def _watch_steps(_torch: ModuleType) -> None:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    register_optimizer_step_pre_hook(_before_step)


def _before_step(*_: Any) -> None:
    """Refuse an optimizer step of a child: raise `ConfigError` here, and make the script raise it, too.

    The step is allowed if the script has joined the run, or if this process has joined by itself.
    """
    if os.getpid() == _script_pid or _VARIABLE not in os.environ:  # Lightning's ranks are children under --auto again
        return
    pid, _colon, report = os.environ.pop(_VARIABLE).partition(":")
    join = sys.modules.get("adpsgd_node.trainer.join")
    if (join is not None and join.has_joined()) or not os.path.exists(report):
        return
    os.environ[_VARIABLE] = f"{pid}:{report}"  # a pool's worker is refused again at its next task
    refusal = _refusal()
    with contextlib.suppress(OSError):  # the script has just ended, or runs as another user
        if int(pid) == os.getpid():  # this program has replaced the script, by `exec`
            os.unlink(report)
        else:
            with open(os.open(report, os.O_WRONLY | os.O_APPEND), "w", encoding="utf-8", errors="replace") as file:
                file.write(refusal + "\n")
            os.kill(int(pid), _SIGNAL)
    raise ConfigError(refusal)


def _refusal() -> str:
    """Return the error message for training in this process, with advice on how to start the training directly."""
    main = sys.modules["__main__"]
    spec, path = getattr(main, "__spec__", None), getattr(main, "__file__", "")
    multiprocessing = sys.modules.get("multiprocessing")
    if _script_pid or (multiprocessing is not None and multiprocessing.parent_process() is not None):
        advice = "Change the script so that it calls its training function directly, in its own process"
    elif spec is not None:
        module = spec.name.removesuffix(".__main__")
        advice = f"Start the child's module directly, with the child's arguments: `adpsgd-node up ... -m {module} ...`"
    elif path:
        advice = f"Start the child's script directly, with the child's arguments: `adpsgd-node up ... {path} ...`"
    else:
        advice = "Start the child's script directly, as a file"
    return (
        f"the script trains in a child process, which --auto cannot follow. {advice}. If the children were to train on "
        "several GPUs, add --ranks auto, which starts a process for each GPU"
    )
