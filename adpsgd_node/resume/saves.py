"""Record how far the run was whenever the script saved, so that its own checkpoint is recognized after a restart.

A *save* is known by digests of the weights and of the optimizers' state (`fingerprint`), and not by its file. So the
script may rename or copy that file, and load it by any library, while another experiment's file of the same name is not
taken for it. The script appends to its node's record. The daemon reads that record, and those of the run's other
folders on its volume.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from adpsgd_node.resume.files.written_files import RECORD_FILE
from adpsgd_node.system.file_sync import sync_file, sync_folder, write_atomically

SAVES_FILE = "saves.jsonl"
FORMAT = 1
MAX_FILE_BYTES = 3 << 20
"""Size of the record, about 8,000 saves, at which its older half is dropped."""
MAX_NUMBER = 1 << 60


@dataclass(frozen=True, slots=True, kw_only=True)
class Save:
    """The training at a moment at which the script has saved. One without samples has the script's initial values."""

    weights: list[str]
    optimizer: list[str]
    """Digests of the weights and of the optimizers' state, for each sample: as it was, and rounded to 16 bits."""
    steps: int = 0
    samples: int = 0
    extra: int = 0
    """The run's counters; see `Totals`."""
    epochs: int = 0
    """The run's epochs that the script had completed."""
    is_in_pass: bool = False
    """Whether the script was still in the pass of the last of these, and had yet to do what follows that pass."""
    loop_start: int | None = None
    """The value that the variable of the script's loop over epochs has in the run's first epoch, if that is known."""
    loop_epochs: int = 0
    """The run's epochs at the end of that loop; 0 if not known."""
    target: int = 0
    """The run's target in samples; 0 if it had none."""


def add_save(folder: Path, save: Save) -> None:
    """Append to the record in a node's `SCRIPT_FOLDER`. Raises `OSError`."""
    with (folder / SAVES_FILE).open("a") as file:
        file.write(_line(save))
        is_full = file.tell() > MAX_FILE_BYTES
    if is_full:
        saves = read_saves(folder)
        with write_atomically(folder / SAVES_FILE, folder / f".{SAVES_FILE}.tmp") as shorter:
            shorter.write("".join(map(_line, [*saves[:1], *saves[len(saves) // 2 :]])).encode())


def sync_saves(folder: Path) -> None:
    """Sync this record to the disk, and that of the script's files. Raises `OSError`."""
    for name in (SAVES_FILE, RECORD_FILE):
        with contextlib.suppress(FileNotFoundError), (folder / name).open("r+") as file:
            sync_file(file.fileno())
    sync_folder(folder)


def read_saves(folder: Path, digests: Collection[str] | None = None) -> list[Save]:
    """Return the undamaged entries of the record, the oldest first; none if it cannot be read.

    digests: if given, only the entries that mention one of these are decoded, which is many times faster.
    """
    saves = []
    wanted = None if digests is None else [digest.encode() for digest in digests if digest]
    with contextlib.suppress(OSError), (folder / SAVES_FILE).open("rb") as file:
        for line in file.read(2 * MAX_FILE_BYTES).splitlines():
            if wanted is not None and not any(digest in line for digest in wanted):
                continue
            with contextlib.suppress(ValueError, TypeError, RecursionError):
                fields = {**json.loads(line)}
                if fields.pop("format", None) == FORMAT and _is_sound(save := Save(**fields)):
                    saves.append(save)
    return saves


def find_save(saves: Sequence[Save], weights: str, optimizer: str) -> Save | None:
    """Return the save from which a script with these digests has resumed; None if it has not, or from another file.

    The optimizer's state counts only if the weights are unknown, as when a script resumes from their moving average.
    """
    found = [save for save in saves if weights and weights in save.weights]
    found = found or [save for save in saves if optimizer and optimizer in save.optimizer]
    # Values that have not changed between two saves prove only the earlier training. Of two saves without a step in
    # between, the later one knows that the epoch is complete.
    save = min(reversed(found), key=lambda save: save.samples, default=None)
    return save if save is not None and save.samples else None


def _line(save: Save) -> str:
    fields = {"format": FORMAT, **asdict(save)}
    # The line break comes first, so that a line which a kill has cut off does not damage the next one.
    return "\n" + json.dumps(fields, separators=(",", ":"))


def _is_sound(save: Save) -> bool:
    numbers = save.steps, save.samples, save.extra, save.epochs, save.loop_start or 0, save.loop_epochs, save.target
    are_counts = all(type(number) is int and 0 <= number < MAX_NUMBER for number in numbers)
    are_lists = type(save.weights) is type(save.optimizer) is list
    are_digests = are_lists and all(type(digest) is str for digest in (*save.weights, *save.optimizer))
    return are_counts and are_digests and save.extra <= save.samples
