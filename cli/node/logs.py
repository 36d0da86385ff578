"""Show the log of a node on this machine, with its script's output."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from adpsgd_cli.node.lookup import CHOOSE, NodeSelector, takes_node
from adpsgd_cli.options import quantity_parser
from adpsgd_node.config import runtime_dirs
from adpsgd_node.errors import AdpsgdError

if TYPE_CHECKING:  # only a running command needs it
    from adpsgd_node.daemon.control.node_files import ExitNote

MAX_NAMED = 20
"""Most nodes listed to choose from."""


@takes_node
def logs(
    selector: NodeSelector,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Print new lines until the node ends.")] = False,
    tail: Annotated[
        int | None,
        typer.Option(
            "--tail",
            "-n",
            metavar="N",
            parser=quantity_parser("tail", int, 0),
            help="Show the last N lines; default: all.",
        ),
    ] = None,
) -> None:
    """Show the log of a node, with its script's output, while the node runs and after it has ended.

    NODE may be the beginning of a name. The log is the file node.log in the node's output folder.

    Exit codes: 0 shown; 1 no such node ran here, or its log cannot be read; 2 wrong options; 130 interrupted.
    """
    from adpsgd_cli.node.log_reader import read_log

    path, node, folders = _find(selector)
    try:
        for text in read_log(path, tail, partial(_is_running, node, folders) if follow else None):
            sys.stdout.buffer.write(text)
            sys.stdout.buffer.flush()
    except BrokenPipeError:
        raise  # the reader has gone, as with `logs | head`
    except OSError as error:
        raise AdpsgdError(f"cannot read the log {path}: {error.strerror}") from None


def _is_running(node: ExitNote, folders: Sequence[Path]) -> bool:
    """Return whether a node may still write to its log."""
    from adpsgd_node.daemon.control.node_files import running_nodes

    return any((note.run, note.node) == (node.run, node.node) for folder in folders for note in running_nodes(folder))


def _find(selector: NodeSelector) -> tuple[Path, ExitNote, Sequence[Path]]:
    """Return the matching node's log, its note, and the folders that may have its socket. Raises `AdpsgdError`."""
    from adpsgd_node.daemon.control.node_files import ended_nodes, log_of, note_of, running_nodes

    folders = runtime_dirs()
    if selector.socket is None:
        running, ended = (
            [note for folder in folders for note in nodes_in(folder)] for nodes_in in (running_nodes, ended_nodes)
        )
        node = _chosen(selector, running, sorted(ended, key=lambda note: note.at, reverse=True))
    else:
        folders, socket_note = (selector.socket.parent,), note_of(selector.socket)
        if socket_note is None:
            raise AdpsgdError(f"no node has run with the socket {selector.socket}")
        node = socket_note
    path = next((path for folder in folders if (path := log_of(folder, node.run, node.node)) is not None), None)
    if path is None:
        raise AdpsgdError(
            f"{node.node} of run {node.run} has no log, as it ended before it began to train: `adpsgd-node explain "
            f"{node.node}` says why"
        )
    return path, node, folders


def _chosen(selector: NodeSelector, running: list[ExitNote], ended: list[ExitNote]) -> ExitNote:
    """Return the node that matches. Raises `AdpsgdError` if there is none, or several are running.

    A whole name is preferred to the beginning of a name, and a running node to one that has ended. Among nodes that
    have ended, the last to end is chosen.
    """
    in_run = [[note for note in nodes if selector.run in (None, note.run)] for nodes in (running, ended)]
    for fits in (str.__eq__, str.startswith):
        for nodes in in_run:
            fitting = [note for note in nodes if fits(note.node, selector.name or "")]
            if len(fitting) > 1 and nodes is in_run[0]:
                raise AdpsgdError(f"several nodes match: {_listed(fitting)}; {CHOOSE}")
            if fitting:
                return fitting[0]
    known = f"; these nodes have: {_listed([*running, *ended])}" if running or ended else ""
    raise AdpsgdError(
        f"no {selector} has run on this machine{known}. A node's log is also the file node.log in its output "
        "folder, by default runs/RUN/NODE"
    )


def _listed(nodes: Sequence[ExitNote]) -> str:
    names = [f"{note.node} (run {note.run})" for note in nodes[:MAX_NAMED]]
    return ", ".join(names + [f"{len(nodes) - MAX_NAMED} more"] * (len(nodes) > MAX_NAMED))
