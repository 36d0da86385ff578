"""Explain what a node is doing, why it does not train if it does not, and what to do next."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from adpsgd_cli.node.lookup import NodeSelector, find_nodes, takes_node
from adpsgd_cli.node.remote import TokenFile, Url, remote_node
from adpsgd_node.config import runtime_dirs
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.text import printable

if TYPE_CHECKING:  # only a running command needs it
    from adpsgd_node.daemon.control.node_files import ExitNote


@takes_node
def explain(selector: NodeSelector, url: Url = None, http_token_file: TokenFile = None) -> None:
    """Explain what a node is doing, why it does not train if it does not, and what to do next.

    For a node that no longer runs, explain how it ended. Without NODE, explain every node that runs here. With --url,
    ask a node on another machine.

    Exit codes: 0 explained, even if something is wrong; 1 no such node runs or ran here; 2 wrong options;
    130 interrupted.
    """
    remote = remote_node(url, http_token_file, selector)
    paragraphs = asyncio.run(_explain(selector)) if remote is None else [asyncio.run(remote.explanation())]
    print("\n\n".join(map(printable, paragraphs)))


async def _explain(selector: NodeSelector) -> list[str]:
    """Return a paragraph for each node that matches."""
    from adpsgd_node.daemon.control.node_files import ended_nodes
    from adpsgd_node.daemon.status.verdict import judge, judge_end, judge_silence

    try:
        here = await find_nodes(selector)
    except AdpsgdError:
        folders = () if selector.socket is not None else runtime_dirs()
        ended = [note for folder in folders for note in ended_nodes(folder, selector.run, selector.name)]
        if not ended:
            raise
        last = max(ended, key=lambda note: note.at)
        return [f"{last.node} of run {last.run} {judge_end(last, time.time())}{_files_of(last, folders)}"]
    return [
        *(f"{status.self_member.name} of run {status.run_id} {judge(status)}" for _, status in here.found),
        *(f"{daemon.node} of run {daemon.run} {judge_silence(daemon.why)}" for daemon in here.silent),
    ]


def _files_of(ended: ExitNote, folders: Sequence[Path]) -> str:
    """Return a sentence that says where an ended node's model is, or else its newest checkpoint.

    Empty if neither is beside the node's log.
    """
    from adpsgd_node.checkpoint.manifest import MANIFEST_FILE, MODEL_FILE
    from adpsgd_node.checkpoint.stored_model import is_index, written_path
    from adpsgd_node.daemon.control.node_files import log_of

    logs = [log for folder in folders if (log := log_of(folder, ended.run, ended.node)) is not None]
    for log in logs:
        if (model := written_path(log.with_name(MODEL_FILE))) is not None:
            files = "each of its files" if is_index(model) else "it"
            return f" Its model is {model}. In Python, safetensors.torch.load_file reads {files}."
    for log in logs:
        if manifests := sorted(log.parent.glob(f"checkpoints/[0-9]*/{MANIFEST_FILE}")):
            return f" Its newest checkpoint is {manifests[-1].parent}. To train on, start the node again."
    return ""
