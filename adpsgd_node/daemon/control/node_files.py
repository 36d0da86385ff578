"""Name, write and read the files by which commands find a node on this machine, also after its end.

Each run and node name has an admin socket. Two files lie beside that socket: a link to the node's log, for
`adpsgd-node logs`, and a note of how the node ended, for `adpsgd-node explain`.

A killed process cannot write anything. So a node writes its note at its start already, saying that it was killed, and
replaces the note if it ends in another way.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import re
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path

from adpsgd_node.config import runtime_dir
from adpsgd_node.errors import NOTHING_TRAINED, AdpsgdError
from adpsgd_node.settings.address import MAX_SOCKET_PATH_BYTES
from adpsgd_node.system.file_lock import is_locked
from adpsgd_node.system.file_sync import write_atomically

_DIGEST_LENGTH = 16
_UP_COMMAND = re.compile(r"adpsgd-node (up|run) ")

KILLED = -1
"""In place of the exit code of a node that was killed."""
TOLD_TO_LEAVE = "it was told to leave"
"""Beginning of the reason of a node that a signal or `adpsgd-node drain` has stopped."""
SCRIPT_ENDED_FIRST = "its script has ended before the final model was written"
"""The reason of a node whose script has stopped by itself, as at a time limit of its own."""
MAX_BYTES = 64 << 10
MAX_NOTES = 1024
"""Most notes that are read, in the order of their names."""


def socket_path(folder: Path, run: str, name: str) -> Path:
    """Return `<folder>/<run>.<name>.sock`, shortened with a digest of both names if too long for a socket."""
    plain = folder / f"{run}.{name}.sock"
    excess = len(os.fsencode(plain)) - MAX_SOCKET_PATH_BYTES
    if excess <= 0:
        return plain
    digest = hashlib.sha256(f"{run}/{name}".encode()).hexdigest()[:_DIGEST_LENGTH]
    kept = max(0, len(plain.stem) - excess - len(digest) - 1)
    return plain.with_name(f"{plain.stem[:kept]}~{digest}.sock")


def is_shortened(path: Path) -> bool:
    """Return whether a socket's name was shortened, so that it does not end with that of its node."""
    return "~" in path.stem


def note_log(folder: Path, run: str, name: str, log: Path) -> None:
    """Create a link to the log in the folder of the sockets."""
    link = _link(folder, run, name)
    fresh = link.with_name(f".{link.name}.{os.getpid()}")
    with contextlib.suppress(OSError):  # the link is a convenience: the log itself can still be opened
        fresh.unlink(missing_ok=True)
        fresh.symlink_to(log)
        fresh.replace(link)


def log_of(folder: Path, run: str, name: str) -> Path | None:
    """Return the log file of a node; None if there is no link to it."""
    try:
        return _link(folder, run, name).readlink()
    except OSError:
        return None


def _link(folder: Path, run: str, name: str) -> Path:
    return socket_path(folder, run, name).with_suffix(".log")


@dataclass(frozen=True, slots=True, kw_only=True)
class ExitNote:
    """How a node ended."""

    run: str
    node: str
    exit_code: int = KILLED
    why: str = ""
    at: float = field(default_factory=time.time)
    """When the node ended, or when it started if it was killed. Seconds since the epoch."""

    @property
    def was_stopped(self) -> bool:
        """Whether the node was told to leave, or its script has stopped. Its exit code then shows no failure."""
        return self.why.startswith((TOLD_TO_LEAVE, SCRIPT_ENDED_FIRST))

    @property
    def failed(self) -> bool:
        """Whether an error of the node or of its script has ended the node."""
        return self.exit_code not in (0, KILLED) and not (self.was_stopped or self.why.startswith(NOTHING_TRAINED))

    @property
    def names_command(self) -> bool:
        """Whether the reason gives a command to start a node, which then is better advice than the node's own."""
        return _UP_COMMAND.search(self.why) is not None


def begin(folder: Path, run: str, node: str) -> None:
    """Write the note of a node that starts: it was killed. It is not read while the node holds the lock of its name."""
    _write(folder, ExitNote(run=run, node=node))


def remove_note(folder: Path, run: str, node: str) -> None:
    """Remove the note of a node whose socket moves to another folder."""
    with contextlib.suppress(OSError):  # the whole folder was removed
        socket_path(folder, run, node).with_suffix(".end").unlink(missing_ok=True)


def write_end(folder: Path, note: ExitNote) -> None:
    """Write how a node ended, unless another node with its name is running."""
    if not _is_running(_path(folder, note)):
        _write(folder, note)


def record_end(run: str, node: str, exit_code: int, why: str, *, holds_name: bool = False) -> None:
    """Write how a node ended into the folder in which `adpsgd-node explain` looks.

    holds_name: the caller has not unlocked its name yet, so the node that seems to run is the caller itself.
    """
    with contextlib.suppress(AdpsgdError):  # without the runtime folder, `explain` could not find this node
        write = _write if holds_name else write_end
        write(runtime_dir(), ExitNote(run=run, node=node, exit_code=exit_code, why=why))


def ended_nodes(folder: Path, run: str | None = None, node: str | None = None) -> list[ExitNote]:
    """Return how nodes ended that no longer run, the latest first. None stands for any run or node."""
    found = [note for path in _notes(folder) if not _is_running(path) and (note := _read(path)) is not None]
    fitting = [note for note in found if run in (None, note.run) and node in (None, note.node)]
    return sorted(fitting, key=lambda note: note.at, reverse=True)


def running_nodes(folder: Path) -> list[ExitNote]:
    """Return the notes of running nodes, which name them even if they do not answer."""
    return [note for path in _notes(folder) if _is_running(path) and (note := _read(path)) is not None]


def note_of(socket: Path) -> ExitNote | None:
    """Return the note of the daemon at an admin socket; None if there is none."""
    return _read(socket.with_suffix(".end"))


def _notes(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.end"))[:MAX_NOTES]


def _path(folder: Path, note: ExitNote) -> Path:
    """Return the note's path: the socket's, which is shortened for long names, with another suffix."""
    return socket_path(folder, note.run, note.node).with_suffix(".end")


def _is_running(path: Path) -> bool:
    """Return whether the node of a note is running, and so holds the lock of its name."""
    return is_locked(path.with_suffix(".lock"))


def _write(folder: Path, note: ExitNote) -> None:
    """Write a note in one step, so that nobody reads half of it."""
    # The note is a convenience: the log says the same.
    with contextlib.suppress(OSError), write_atomically(_path(folder, note)) as file:
        file.write(json.dumps(asdict(note)).encode())


def _read(path: Path) -> ExitNote | None:
    """Return a note; None if it is damaged."""
    try:
        with path.open("rb") as file:
            note = ExitNote(**json.loads(file.read(MAX_BYTES)))
    except (OSError, ValueError, TypeError, RecursionError):  # incomplete, or written by a later version
        return None
    texts = all(isinstance(text, str) for text in (note.run, note.node, note.why))
    numbers = isinstance(note.exit_code, int) and isinstance(note.at, int | float) and math.isfinite(note.at)
    return note if texts and numbers else None
