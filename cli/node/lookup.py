"""Find the daemon on this machine that a command is meant for."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from adpsgd_cli.node.node_selector import CHOOSE, NodeSelector
from adpsgd_node.config import runtime_dirs
from adpsgd_node.daemon.control.socket_path import is_shortened
from adpsgd_node.errors import AdpsgdError, DeadlineError
from adpsgd_node.text import join_names

if TYPE_CHECKING:  # imports protobuf, which only a running command needs
    from adpsgd_node.wire.admin import Status

ASK_TIMEOUT_S = 3.0
MAX_SOCKETS = 256
"""Most daemon sockets that are asked, in the order of their names."""
MAX_LISTED = 16
"""Most nodes that a message lists."""

Found = tuple[Path, "Status"]
"""A daemon's admin socket and its status."""


@dataclass(frozen=True, slots=True)
class UnresponsiveNode:
    """A daemon that runs here but does not answer: it is frozen or overloaded."""

    node: str
    run: str
    why: str
    """State of its process, and what to do about it."""

    def __str__(self) -> str:
        return f"{self.node} of run {self.run} does not answer within {ASK_TIMEOUT_S:g} s: {self.why}"


@dataclass(frozen=True, slots=True)
class MatchingNodes:
    """The nodes on this machine that match."""

    found: list[Found]
    silent: list[UnresponsiveNode]


async def find_nodes(selector: NodeSelector) -> MatchingNodes:
    """Return the daemons on this machine that match, by run and name. Raises `AdpsgdError` if there is none."""
    folders = runtime_dirs()
    sockets = (socket for folder in folders for socket in sorted(folder.glob("*.sock")))
    paths = [selector.socket] if selector.socket is not None else list(islice(sockets, MAX_SOCKETS))
    # Each daemon answers with all members of its run, so those with other names are only asked if this one is not here.
    named = [path for path in paths if selector.name is not None and path.stem.endswith(f".{selector.name}")]
    answers = await asyncio.gather(*map(_ask, named))
    is_named = any(isinstance(answer, tuple) and selector.fits(answer[1]) for answer in answers)
    others = [path for path in paths if path not in named and (not is_named or is_shortened(path))]
    answers += await asyncio.gather(*map(_ask, others))
    found = [answer for answer in answers if isinstance(answer, tuple)]
    silent = [answer for answer in answers if isinstance(answer, UnresponsiveNode)]
    here = MatchingNodes(
        [answer for answer in found if selector.fits(answer[1])],
        [daemon for daemon in silent if selector.covers(daemon.run, daemon.node)],
    )
    if not (here.found or here.silent):
        raise AdpsgdError(_no_match_message(selector, folders, found, silent))
    return here


async def find_node(selector: NodeSelector) -> Found:
    """Return the only node that matches. Raises `AdpsgdError` if there is none, or more than one."""
    here = await find_nodes(selector)
    if len(here.found) + len(here.silent) > 1:
        raise AdpsgdError(f"several nodes match: {format_nodes(here.found, here.silent)}; {CHOOSE}")
    if here.silent:
        raise AdpsgdError(str(here.silent[0]))
    return here.found[0]


def format_nodes(found: Sequence[Found], silent: Sequence[UnresponsiveNode] = ()) -> str:
    """Return the names and runs of nodes as text, for the user to choose from."""
    answering = [f"{status.self_member.name} (run {status.run_id})" for _, status in found]
    return join_names(answering + [f"{each.node} (run {each.run}, does not answer)" for each in silent], MAX_LISTED)


async def _ask(path: Path) -> Found | UnresponsiveNode | None:
    """Fetch one status; None if no daemon is there, as a killed daemon leaves its socket behind."""
    from adpsgd_node.daemon.control.admin import fetch_status

    try:
        return path, await fetch_status(path, ASK_TIMEOUT_S)
    except DeadlineError:
        return _describe_unresponsive(path)
    except AdpsgdError:
        return None


def _describe_unresponsive(path: Path) -> UnresponsiveNode:
    """Return name, run and process state of a daemon that does not answer."""
    from adpsgd_node.daemon.control.admin import daemon_pid
    from adpsgd_node.daemon.control.exit_note import note_of
    from adpsgd_node.daemon.script.hang import explain_hang

    try:
        pid = daemon_pid(path)
    except AdpsgdError:
        pid = 0  # too many calls wait for the daemon already
    why = explain_hang(pid) if pid else "check the state of its process"
    if (note := note_of(path)) is not None:
        return UnresponsiveNode(note.node, note.run, why)
    run, _, node = path.stem.partition(".")  # a daemon of an earlier version leaves no note
    return UnresponsiveNode(node, run, why)


def _no_match_message(
    selector: NodeSelector, folders: Sequence[Path], found: Sequence[Found], silent: Sequence[UnresponsiveNode]
) -> str:
    if found or silent:
        elsewhere = (
            f". {member.name} runs at {member.address}: type this command on that machine"
            for _, status in found
            for member in (entry.member for entry in status.members)
            if member.live and member.name == selector.name and selector.run in (None, status.run_id)
        )
        here = format_nodes(found, silent)
        return f"no {selector} runs on this machine; these nodes run: {here}{next(elsewhere, '')}"
    if selector.socket is not None:
        return f"no node answers at --socket {selector.socket}: leave out --socket to find all nodes on this machine"
    return (
        f"no {selector} runs on this machine. `adpsgd-node up` starts one. `adpsgd-node explain` shows how the last "
        f"node ended, and where its model is (searched for running nodes: {', '.join(map(str, folders))})"
    )
