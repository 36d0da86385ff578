"""List the runs in the output folders of this machine, and reset a run so that it starts over."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from adpsgd_cli.typer_app import TyperApp
from adpsgd_node.config import compose, config_path
from adpsgd_node.errors import AdpsgdError, CheckpointError

if TYPE_CHECKING:  # imports numpy, which only a running command needs
    from adpsgd_node.checkpoint.folders.run_folder import RunFolder

DEFAULT_FOLDER = Path("runs")
"""Where `up` writes by default."""

Folder = Annotated[
    Path, typer.Option("--folder", metavar="PATH", help="An output folder, or a folder that holds several.")
]

runs = TyperApp(help="List the runs in the output folders here, or reset one.", invoke_without_command=True)


@runs.callback()
def list_runs(
    context: typer.Context,
    folder: Folder = DEFAULT_FOLDER,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")] = False,
) -> None:
    """List the runs in the output folders here, with the progress, model and newest checkpoint of each.

    Exit codes: 0 listed, even if there is none; 1 the folder cannot be read; 2 wrong options.
    """
    if context.invoked_subcommand is not None:
        context.default_map = {"reset": {"folder": folder}}  # `--folder` may also stand before `reset`
        return
    from adpsgd_node.checkpoint.folders.run_folder import last_training

    found = list(map(last_training, _find_run_folders(folder)))
    if as_json:
        for entry in found:
            print(json.dumps(_to_json(entry)))
        return
    if not found:
        print(f"no run has written to {folder.absolute()}")
        return
    from adpsgd_cli.fitting_table import FittingTable, wide_console

    rows = [_row(entry) for entry in found]
    wide_console().print(FittingTable(rows, [*rows[0]], least_first=["checkpoint", "model"]))


@runs.command()
def reset(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Name of the run to reset.")],
    folder: Folder = DEFAULT_FOLDER,
    key_file: Annotated[
        str | None,
        typer.Option(
            "--key-file", metavar="FILE", help="File with the run's key, to ask its nodes whether they still run."
        ),
    ] = None,
) -> None:
    """Reset a run, so that it starts from scratch when its nodes are started again.

    Nothing is deleted: model and checkpoints move to the folder `earlier` beside them. Other machines do the same with
    their files once their nodes learn of the reset. Refused while a node of the run is running.

    Exit codes: 0 reset; 1 a node is running, or there is no such run; 2 wrong options.
    """
    from adpsgd_cli.reset import check_stopped, reset_folders
    from adpsgd_node.daemon.config.settings import NodeConfig

    network = compose(NodeConfig, config_path(), {"key_file": key_file}).network

    found = [entry for entry in _find_run_folders(folder) if entry.record.run_id == run]
    if not found:
        raise AdpsgdError(
            f"no run {run!r} has written to {folder.absolute()}: `adpsgd-node runs --folder {folder}` lists the runs "
            "in this folder"
        )
    check_stopped(found, network)
    for entry, aside in reset_folders(found):
        print(
            f"{entry.path}: "
            + (
                f"moved the run's files to {aside}"
                if aside is not None
                else "nothing to do: this folder has no files of the run"
            )
        )
    print(f"run {run!r} begins again, with an untrained model, when its nodes are started again")


def _find_run_folders(folder: Path) -> list[RunFolder]:
    from adpsgd_node.checkpoint.folders.run_folder import find_folders

    def refused(error: CheckpointError) -> None:
        print(f"adpsgd-node: skipped, as a node that uses this folder does too: {error}", file=sys.stderr)

    try:
        return list(find_folders(folder.absolute(), refused))
    except OSError as error:
        raise AdpsgdError(f"cannot read {folder}: {error.strerror or error}") from None


def _row(entry: RunFolder) -> dict[str, str]:
    """Return what `runs` shows of one folder."""
    from adpsgd_node.checkpoint.folders.stored_progress import progress_of

    plain = _to_json(entry)
    model = "-" if entry.model is None else "yes" if plain["model_samples"] >= entry.samples else "older"
    return {
        **{column: plain[column] for column in ("run", "folder", "state")},
        "progress": str(progress_of(entry, live=entry.in_use)),
        "model": model,
        "checkpoint": "-" if entry.checkpoint is None else progress_of(replace(entry, model=None)).position,
    }


def _to_json(entry: RunFolder) -> dict[str, Any]:
    """Return what `runs --json` prints for one folder."""
    state = entry.record.state
    return {
        "run": entry.record.run_id,
        "folder": str(entry.path),
        "state": "running" if entry.in_use else "finished" if entry.is_finished else "unfinished",
        "samples": entry.samples,
        "target": entry.record.target_samples,
        "model": None if entry.model is None else str(entry.model.path),
        "model_samples": None if entry.model is None else entry.model.run_progress.samples,
        "checkpoint": None if entry.checkpoint is None else str(entry.checkpoint.path),
        "checkpoint_samples": None if entry.checkpoint is None else entry.checkpoint.manifest.run_samples,
        "generation": state.generation,
    }
