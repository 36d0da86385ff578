"""Write a model before the run's end: the average of all nodes, or the newest checkpoint of a stopped node."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from adpsgd_cli.node.lookup import NodeSelector, find_node, takes_node
from adpsgd_cli.options import quantity_parser
from adpsgd_cli.runs import DEFAULT_FOLDER
from adpsgd_node.errors import CheckpointError, ExportError, NoSuchNodeError
from adpsgd_node.settings.quantity import Seconds
from adpsgd_node.text import join_names

if TYPE_CHECKING:  # only a running command needs it
    from adpsgd_node.checkpoint.folders.run_folder import RunFolder

DEFAULT_TIMEOUT_S = 600.0
_MISSING = "these tensors are missing from the file, as only the training scripts have them"


@takes_node
def export(
    selector: NodeSelector,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE",
            help="File to write; default: export-N-samples.safetensors in the node's output folder.",
        ),
    ] = None,
    folder: Annotated[
        Path | None,
        typer.Option("--folder", metavar="PATH", help="Export the newest checkpoint in this output folder."),
    ] = None,
    timeout: Annotated[
        float,
        typer.Option(
            "--timeout",
            metavar="SECONDS",
            parser=quantity_parser("timeout", Seconds, 1),
            help="Give up after this time.",
        ),
    ] = DEFAULT_TIMEOUT_S,
) -> None:
    """Average the models of all nodes and write the result as safetensors; training goes on.

    Each script pauses between two steps while its parameters are copied. The file's path is printed to stdout; which
    models are in the average, and which nodes are missing, to stderr. If the node runs with --max-shard-size, a larger
    model is divided among several files, and the path is that of their index.

    If the node does not run, the model of its newest checkpoint is written, always as one file.

    Exit codes: 0 written, even if nodes are missing; 1 not written, or there is no such node here; 2 wrong options;
    130 interrupted.
    """
    output = output.absolute() if output else None
    if folder is not None:
        if (stopped := _in_folder(selector, folder)) is None:
            raise ExportError(f"no {selector} has a checkpoint in {folder}: `adpsgd-node runs` lists the folders here")
        _export_stopped(stopped, output)
        return
    try:
        asyncio.run(_export(selector, output, timeout))
    except NoSuchNodeError as error:
        if selector.socket is not None:
            raise
        # The notes of ended nodes are deleted at a logout or a reboot.
        if (stopped := _of_last_ended(selector) or _in_folder(selector, DEFAULT_FOLDER)) is None:
            raise ExportError(f"{error}. To export a stopped run, give its output folder with --folder") from None
        _export_stopped(stopped, output)


async def _export(selector: NodeSelector, output: Path | None, timeout_s: float) -> None:
    from adpsgd_node.daemon.control.admin import request_export
    from adpsgd_node.wire.commands import ExportRequest

    path, _ = await find_node(selector)
    exported = await request_export(path, ExportRequest(path=str(output or ""), timeout_s=timeout_s))
    print(exported.path)
    nodes = ", ".join(f"{part.name} at step {part.step}" for part in exported.parts)
    notes = [f"averaged {len(exported.parts)} models after {exported.samples} samples: {nodes}"]
    notes += [f"{name} is not in the average: {why}" for name, why in exported.absences]
    if exported.missing:
        notes.append(f"{_MISSING}: {exported.missing}")
    print("\n".join(notes), file=sys.stderr)


def _of_last_ended(selector: NodeSelector) -> RunFolder | None:
    """Return the folder of the matching node that has ended last; None if there is none with a checkpoint."""
    from adpsgd_cli.node.ended import last_ended, output_of
    from adpsgd_node.daemon.leaving.next_step import files_of_run

    if (ended := last_ended(selector)) is None or (output := output_of(ended.run, ended.node)) is None:
        return None
    folder = files_of_run(output, ended.run)
    return folder if folder is not None and folder.checkpoint is not None else None


def _in_folder(selector: NodeSelector, top: Path) -> RunFolder | None:
    """Return the matching output folder at or below `top` that is furthest in its run. Raises `ExportError`."""
    from adpsgd_node.checkpoint.folders.run_folder import find_folders, last_training
    from adpsgd_node.resume.training_folders import later_numbers

    try:
        found = [
            folder
            for folder in find_folders(top.absolute(), lambda _: None)  # `_export_stopped` reports damaged checkpoints
            if folder.checkpoint and selector.covers(folder.record.run_id, folder.checkpoint.manifest.node.name)
        ]
    except OSError as error:
        raise ExportError(f"cannot read {top}: {error.strerror or error}") from None
    if len(runs := sorted({folder.record.run_id for folder in found})) > 1:
        raise ExportError(f"{top} has checkpoints of several runs, {join_names(runs)}: choose one with --run")

    def progress(folder: RunFolder) -> tuple[int, list[int], int]:
        return folder.record.state.generation, later_numbers(folder.path)[-1:], last_training(folder).samples

    return last_training(max(found, key=progress)) if found else None


def _export_stopped(folder: RunFolder, output: Path | None) -> None:
    """Write the model of the folder's newest checkpoint that is intact. Raises `ExportError`."""
    from adpsgd_node.checkpoint.models.checkpoint_export import export_checkpoint
    from adpsgd_node.checkpoint.store import Store
    from adpsgd_node.daemon.export.export import check_output_path

    def skip(error: CheckpointError) -> None:
        print(f"adpsgd-node: skipped a checkpoint: {error}", file=sys.stderr)

    for checkpoint in Store(folder.checkpoints, keep=1).usable(folder.record.run_id, skip):
        manifest = checkpoint.manifest
        path = output or folder.path / f"export-{manifest.run_samples}-samples.safetensors"
        check_output_path(path, manifest.run_id, manifest.run_samples)
        try:
            path, missing = export_checkpoint(checkpoint, path)
        except CheckpointError as error:
            skip(error)
            continue
        except OSError as error:
            why = error.strerror or error
            raise ExportError(f"cannot write {path}: {why}; choose another file with --output") from None
        print(path)
        notes = [
            f"the model of {manifest.node.name} alone, after {manifest.run_samples} samples, from {checkpoint.path}"
        ]
        notes += [f"{_MISSING}: {join_names(missing)}"] if missing else []
        notes += [f"the run's final model is {folder.model.path}"] if folder.model and folder.is_finished else []
        print("\n".join(notes), file=sys.stderr)
        return
    raise ExportError(f"no checkpoint in {folder.checkpoints} is intact: export the run on another of its machines")
