"""Check that restarts leave a script's earlier files and entries, and add no false ones.

The files are read at the first step of each epoch beyond the script's earlier starts, and after the node's exit.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from oracle.restarts.plan import Plan
from oracle.restarts.trial import CLEANED, Desk
from oracle.trial import Notes

STILL_OPEN = ("open", "logger")
"""Logs that must keep their entries, but from which the node need not remove those of a replay."""
ONLY_APPENDED = ("appended", "dated", "logger")
_BEST_IS_EARLIER = "best model may be one from before its restart"


@dataclass
class Ending:
    """One run of the code that follows an epoch's pass."""

    epoch: int
    stamp: int
    has_trained: bool
    is_replay: bool
    """Whether the pass has trained nothing, and an earlier start had trained on beyond this epoch's ending."""
    outputs: set[str] = field(default_factory=set)
    """Those that it has written."""


def endings_of(notes: Notes) -> list[Ending]:
    endings: list[Ending] = []
    trained: set[int] = set()
    settled: set[int] = set()
    for note in notes:
        epoch = note["epoch"]
        if note["point"] == "start":
            trained = set()
        elif note["point"] == "step":
            settled |= trained - {epoch}
            trained.add(epoch)
        elif note["point"] == "pass ends":
            endings.append(Ending(epoch, note["stamp"], epoch in trained, epoch in settled - trained))
        elif note["point"] == "wrote":
            endings[-1].outputs.add(note["output"])
    return endings


def wrong_files(plan: Plan, notes: Notes, log: str) -> Iterator[str]:
    """Yield the first fault of each of the script's outputs. log: that of its node."""
    found: dict[str, str] = {}
    own_epochs = 0
    for number, note in enumerate(notes):
        if note["point"] == "start":
            own_epochs = max((ending.epoch + 1 for ending in endings_of(notes[:number])), default=0)
        elif "files" in note and note["epoch"] >= own_epochs:
            for output in (*plan.outputs, *["last"] * bool(plan.resumes)):
                for fault in _faults(plan, output, notes[:number], _files_of(output, note["files"], log)):
                    found.setdefault(output, f"before epoch {note['epoch']}, the output {output!r} {fault}")
    yield from found.values()


def wrong_kept_model(plan: Plan, notes: Notes, log: str) -> Iterator[str]:
    """Yield what is wrong with the best model that the script takes from its `keeper` after its loop.

    If the node had restored the best score without its model, no later epoch might have been kept.
    """
    for number, note in enumerate(notes):
        if note["point"] != "kept":
            continue
        if note["entry"] is None:
            yield "the script ends with its untrained model"
            return
        endings = [ending for ending in endings_of(notes[:number]) if ending.has_trained and "kept" in ending.outputs]
        start = max(other["stamp"] for other in notes[:number] if other["point"] == "start")
        score = plan.scores[note["entry"][0]]
        better = [ending for ending in endings if plan.scores[ending.epoch] < score]
        if own := [ending.epoch for ending in better if ending.stamp > start]:
            yield f"the script ends with epoch {note['entry'][0]}, although this start has had the better epochs {own}"
        elif better and _BEST_IS_EARLIER not in log:
            yield f"the best model, of epoch {better[0].epoch}, is lost, and no warning says so"
        elif better and "folder" in plan.keeper and not _names_folder_of(better, notes, log):
            yield "no warning names the earlier folder with a better model"


def _names_folder_of(endings: list[Ending], notes: Notes, log: str) -> bool:
    """Return whether the log names the folder of one of these endings. A folder has the stamp of its start."""
    starts = [note["stamp"] for note in notes if note["point"] == "start"]
    return any(f"runs/{max(start for start in starts if start < ending.stamp)}/" in log for ending in endings)


def _files_of(output: str, desk: Desk, log: str) -> Desk:
    """Return the files of an output. A copy of the best model counts if the node has named it."""
    return {
        name: entries
        for name, entries in desk.items()
        if re.fullmatch(rf"{output}(-\d+)?\.(pt|log)", name) or (output == "best" and "best" in name and name in log)
    }


def _faults(plan: Plan, output: str, notes: Notes, desk: Desk) -> Iterator[str]:
    endings = endings_of(notes)
    entries = [entry for own in desk.values() for entry in own]
    replays = {ending.stamp for ending in endings if ending.is_replay}
    if output not in STILL_OPEN and (false := [epoch for epoch, stamp in entries if stamp in replays]):
        yield f"has entries from the replay of the epochs {false}"
    epochs = sorted(epoch for epoch, stamp in entries if stamp not in replays)
    # With a second node, an epoch that this one has not trained may be missing.
    written = [ending for ending in endings if output in ending.outputs and (ending.has_trained or plan.nodes == 1)]
    due = sorted({ending.epoch for ending in written})
    if output == "best":
        if due and not any(plan.scores[epoch] <= min(plan.scores[other] for other in due) for epoch in epochs):
            yield f"is of the epochs {epochs}, not of {min(due, key=plan.scores.__getitem__)}"
    elif output in ("rotated", "queued", "last"):
        newest = due[-1:] if output == "last" else due[-2:]
        if len(epochs) > 2 or sum(epoch >= min(newest, default=0) for epoch in epochs) < len(newest):
            yield f"has the epochs {epochs}, not {newest}"
    else:
        is_cleaned = CLEANED.startswith(output) and any(note["point"] == "cleaned" for note in notes)
        if missing := [epoch for epoch in due if epoch not in epochs and not (is_cleaned and epoch == 0)]:
            yield f"lacks the epochs {missing}"
        if output == "history" and len(epochs) != len(set(epochs)):
            yield f"has the epochs {epochs}"
        originals = {ending.epoch: ending for ending in reversed(written)}.values()
        lost = [
            ending.epoch for ending in originals if ending.has_trained and [ending.epoch, ending.stamp] not in entries
        ]
        if output in ONLY_APPENDED and lost:
            yield f"has lost the first entries of the epochs {sorted(lost)}"
