"""Describe what an ended node has left on its disk, and what the user can type next.

The node's last message, `adpsgd-node explain` and `adpsgd-node drain` all use these sentences. They are made from the
files, not from the node's memory, so they also hold for a node that was killed.
"""

from __future__ import annotations

from pathlib import Path

from adpsgd_node.checkpoint.folders.run_folder import RunFolder, last_training, read_folder
from adpsgd_node.checkpoint.folders.stored_progress import progress_of
from adpsgd_node.checkpoint.models.stored_model import is_index


def files_of_run(output: Path, run: str, checkpoints: Path | None = None) -> RunFolder | None:
    """Return what an output folder holds of a run's last training; None if it holds nothing, or cannot be read."""
    try:
        folder = read_folder(output, lambda _: None, checkpoints)  # a node that starts reports damaged files
        return last_training(folder) if folder is not None and folder.record.run_id == run else None
    except OSError:
        return None


def describe_files(folder: RunFolder | None, node: str) -> str:
    """Return sentences that say how far the run is, and where the node's model or its newest checkpoint is."""
    if folder is not None and folder.model is not None and folder.model.run_progress.samples >= folder.samples:
        state = "is finished" if folder.is_finished else "is not finished, and stays open"
        model = f"its model, trained up to {progress_of(folder).position}, is {folder.model.path}"
        is_due = folder.is_finished and folder.record.script_is_due
        due = " The script has not run to its end, so the same command runs it again with that model." * is_due
        return f"The run {state}: {model}. {how_to_load(folder.model.path)}.{due}"
    if folder is None or folder.checkpoint is None:
        return "This node has no checkpoint of the run."
    export = f"adpsgd-node export {node}" + f" --run {folder.record.run_id}" * (folder.record.run_id != "default")
    return (
        f"The run is at {progress_of(folder)} in this node's newest checkpoint, {folder.checkpoint.path}; `{export}` "
        "makes a model file of it."
    )


def how_to_load(model: Path) -> str:
    """Return a sentence, without its period, that says how to use a model file or an index."""
    if is_index(model):
        return "In Python, safetensors.torch.load_file reads each of its files"
    return "In Python, safetensors.torch.load_model(model, PATH) loads it"


def next_step(command: str, *, finished: bool, failed: bool) -> str:
    """Return the sentence that names the next command. It ends with the command, so that this is easy to copy.

    command: starts the node again; empty if it is not known, as when a script has started its own node.
    """
    do = f"type: {command}" if command else "start the node or its script again."
    if finished:
        return f"To train longer, raise the run's target (the script's length, or --epochs), and {do}"
    return f"After you have fixed the cause, {do}" if failed else f"To continue the run, {do}"


def is_done(folder: RunFolder | None) -> bool:
    """Return whether a folder has the model of a run that is finished, and its script has ended well."""
    return folder is not None and folder.model is not None and folder.is_finished and not folder.record.script_is_due
