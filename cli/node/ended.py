"""Find a node that has ended on this machine, and describe what it has left."""

from __future__ import annotations

from pathlib import Path

from adpsgd_cli.node.lookup import NodeSelector
from adpsgd_node.config import runtime_dirs
from adpsgd_node.daemon.control.node_files import ExitNote, ended_nodes, log_of
from adpsgd_node.daemon.leaving.next_step import (
    describe_files,
    files_of_run,
    is_done,
    next_step,
)
from adpsgd_node.daemon.run.command_file import stored_command


def last_ended(selector: NodeSelector) -> ExitNote | None:
    """Return how the matching node ended that has ended last; None if none has."""
    folders = () if selector.socket is not None else runtime_dirs()
    ended = [note for folder in folders for note in ended_nodes(folder, selector.run, selector.name)]
    return max(ended, key=lambda note: note.at, default=None)


def output_of(run: str, node: str) -> Path | None:
    """Return the output folder that a node has used last; None if it has never got that far."""
    logs = (log_of(folder, run, node) for folder in runtime_dirs())
    return next((log.parent for log in logs if log is not None), None)


def what_is_left(ended: ExitNote) -> str:
    """Return what an ended node has on its disk, and what to type next; empty if it has no output folder."""
    if (output := output_of(ended.run, ended.node)) is None:
        return ""
    folder = files_of_run(output, ended.run)
    files = describe_files(folder, ended.node)
    if ended.names_command:
        return files
    finished = is_done(folder) and not ended.failed
    return f"{files} {next_step(stored_command(output), finished=finished, failed=ended.failed)}"
