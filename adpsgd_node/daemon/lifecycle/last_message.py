"""Log the last lines of a node that has not written a model, or whose disk does not answer."""

from __future__ import annotations

import asyncio
from functools import partial

from adpsgd_node.checkpoint.folders.run_folder import RunFolder
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.control.node_files import ExitNote
from adpsgd_node.daemon.leaving.next_step import describe_files, files_of_run, is_done, next_step
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.telemetry.log import EventLog

READ_FILES_S = 5.0
"""How long the disk may take to show which checkpoint and model this node has, for its last message."""


async def read_files(config: NodeConfig) -> tuple[bool, RunFolder | None]:
    """Return whether the disk answers, and what it holds of the run."""
    read = partial(files_of_run, config.folder, config.run, config.checkpoint.checkpoints)
    try:
        return True, await asyncio.wait_for(in_thread(read), READ_FILES_S)
    except TimeoutError:
        return False, None


def warn_of_disk(log: EventLog, config: NodeConfig) -> None:
    """Warn that the node ends although its disk has not taken all files."""
    folders = {str(config.folder), str(config.checkpoint.checkpoints or config.folder)}
    log.warning(
        f"the disk of {' or '.join(sorted(folders))} does not answer, so this node ends before all its files "
        "are written: the newest checkpoint or model file may be incomplete. Older checkpoints can still be "
        "used: check the disk, then start this node again"
    )


def log_next_step(log: EventLog, end: ExitNote, again: str, folder: RunFolder | None, *, with_files: bool) -> None:
    """Log what to type next. again: the command that starts the node again. with_files: first describe `folder`."""
    sentences = [describe_files(folder, end.node)] if with_files else []
    if not end.names_command:
        finished = is_done(folder) and not end.failed
        sentences.append(next_step(again, finished=finished, failed=end.failed))
    if text := " ".join(sentences):
        log.notice(text[0].lower() + text[1:])
