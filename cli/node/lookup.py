"""Find the daemon on this machine that a command is meant for.

Every command selects its node in the same way, by NODE, --run and --socket. `takes_node` gives a command these
parameters, and `find_nodes` asks the daemons' admin sockets to learn which nodes match.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Optional

import typer

from adpsgd_node.config import runtime_dirs
from adpsgd_node.core.joining.mismatch import UPGRADE
from adpsgd_node.daemon.control.node_files import is_shortened
from adpsgd_node.errors import AdpsgdError, ConfigError, DeadlineError, NoSuchNodeError
from adpsgd_node.text import join_names

if TYPE_CHECKING:
    from adpsgd_node.daemon.control.node_files import ExitNote
    from adpsgd_node.wire.admin import Status


ASK_TIMEOUT_S = 3.0
MAX_SOCKETS = 256
"""Most daemon sockets that are asked, in the order of their names."""
MAX_LISTED = 16
"""Most nodes that a message lists."""

Found = tuple[Path, "Status"]
"""A daemon's admin socket and its status."""

CHOOSE = (
    "type the name of one of these nodes after the command, as in `adpsgd-node status gpu-a`, and also --run RUN if "
    "two nodes have the same name"
)
"""What to do if several nodes match."""


@dataclass(frozen=True, slots=True)
class NodeSelector:
    """The node that the user asks for; a field that is None matches any node."""

    name: str | None = None
    run: str | None = None
    socket: Path | None = None

    def __str__(self) -> str:
        named = "node" if self.name is None else f"node named {self.name}"
        return named if self.run is None else f"{named} of run {self.run}"

    def fits(self, status: Status) -> bool:
        """Return whether the node with this status matches."""
        return self.covers(status.run_id, status.self_member.name)

    def covers(self, run: str, name: str) -> bool:
        """Return whether a node with this run and name matches."""
        return self.name in (None, name) and self.run in (None, run)


def takes_node(command: Callable[..., None]) -> Callable[..., None]:
    """Decorate a command whose first parameter is a `NodeSelector`: it then takes NODE, --run and --socket instead.

    `--node NODE` means the same as NODE.
    """
    signature = inspect.signature(command, eval_str=True)
    (first, *own) = signature.parameters.values()
    assert first.annotation is NodeSelector, f"the first parameter of {command.__name__} must be a NodeSelector"
    parameters = [parameter.replace(kind=parameter.KEYWORD_ONLY) for parameter in (_NAME, *own, _NODE, _RUN, _SOCKET)]

    @functools.wraps(command)
    def asked(**given: Any) -> None:
        name, node = given.pop("name"), given.pop("node")
        if name is not None and node not in (None, name):
            raise ConfigError(f"two nodes are named, {name} and --node {node}: give only one of the two names")
        command(NodeSelector(name or node, given.pop("run"), given.pop("socket")), **given)

    # typer reads both the signature and the annotations.
    asked.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    asked.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return asked


def _names(incomplete: str) -> list[str]:
    return sorted({note.node for note in _living() if note.node.startswith(incomplete)})


def _runs(incomplete: str) -> list[str]:
    return sorted({note.run for note in _living() if note.run.startswith(incomplete)})


def _living() -> list[ExitNote]:
    """Return the nodes that run here, for shell completion; none after an error, which a shell could not show."""
    from adpsgd_node.config import runtime_dirs
    from adpsgd_node.daemon.control.node_files import running_nodes

    try:
        return [note for folder in runtime_dirs() for note in running_nodes(folder)]
    except AdpsgdError:
        return []


def _parameter(name: str, kind: Any, default: Any) -> inspect.Parameter:
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Optional[kind])  # noqa: UP045


_NAME = _parameter(
    "name",
    str,
    typer.Argument(
        None, metavar="NODE", help="Name of a node on this machine.", show_default=False, autocompletion=_names
    ),
)
_NODE = _parameter(
    "node", str, typer.Option(None, "--node", metavar="NODE", help="The same as NODE.", autocompletion=_names)
)
_RUN = _parameter(
    "run",
    str,
    typer.Option(
        None, "--run", metavar="RUN", help="Its run, if nodes of several runs are here.", autocompletion=_runs
    ),
)
_SOCKET = _parameter(
    "socket", Path, typer.Option(None, "--socket", metavar="PATH", help="The node's admin socket, instead of its name.")
)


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
class NodeOfOtherRelease:
    """A daemon that was started before adpsgd-node was upgraded, or from another environment. Only `drain` uses it."""

    node: str
    run: str
    socket: Path
    difference: str
    """Names the node and both releases."""

    def __str__(self) -> str:
        return (
            f"{self.difference}. `adpsgd-node drain {self.node} --run {self.run}` stops that node; other commands need "
            f"its release. To upgrade, {UPGRADE}"
        )


WithoutStatus = UnresponsiveNode | NodeOfOtherRelease


@dataclass(frozen=True, slots=True)
class MatchingNodes:
    """The nodes on this machine that match."""

    found: list[Found]
    silent: list[WithoutStatus]
    """Those that give no status that this command can read."""


async def find_nodes(selector: NodeSelector) -> MatchingNodes:
    """Return the daemons on this machine that match, by run and name. Raises `NoSuchNodeError`."""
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
    silent = [answer for answer in answers if isinstance(answer, WithoutStatus)]
    here = MatchingNodes(
        [answer for answer in found if selector.fits(answer[1])],
        [daemon for daemon in silent if selector.covers(daemon.run, daemon.node)],
    )
    if not (here.found or here.silent):
        raise NoSuchNodeError(_no_match_message(selector, folders, found, silent))
    return here


async def find_node(selector: NodeSelector) -> Found:
    """Return the only node that matches. Raises `AdpsgdError` if there is none, or more than one."""
    found = await find_node_of_any_release(selector)
    if isinstance(found, NodeOfOtherRelease):
        raise AdpsgdError(str(found))
    return found


async def find_node_of_any_release(selector: NodeSelector) -> Found | NodeOfOtherRelease:
    """Like `find_node`, but the node may run another release."""
    here = await find_nodes(selector)
    nodes: list[Found | WithoutStatus] = [*here.found, *here.silent]
    if len(nodes) > 1:
        raise AdpsgdError(f"several nodes match: {format_nodes(here.found, here.silent)}; {CHOOSE}")
    if isinstance(nodes[0], UnresponsiveNode):
        raise AdpsgdError(str(nodes[0]))
    return nodes[0]


def format_nodes(found: Sequence[Found], silent: Sequence[WithoutStatus] = ()) -> str:
    """Return the names and runs of nodes as text, for the user to choose from."""
    answering = [f"{status.self_member.name} (run {status.run_id})" for _, status in found]
    remarks = {UnresponsiveNode: "does not answer", NodeOfOtherRelease: "another release"}
    others = [f"{each.node} (run {each.run}, {remarks[type(each)]})" for each in silent]
    return join_names(answering + others, MAX_LISTED)


async def _ask(path: Path) -> Found | WithoutStatus | None:
    """Fetch one status; None if no daemon is there, as a killed daemon leaves its socket behind."""
    from adpsgd_node.daemon.control.admin import fetch_status
    from adpsgd_node.wire.admin import OtherReleaseError

    try:
        return path, await fetch_status(path, ASK_TIMEOUT_S)
    except OtherReleaseError as error:
        return NodeOfOtherRelease(error.node, error.run, path, str(error))
    except DeadlineError:
        return _describe_unresponsive(path)
    except AdpsgdError:
        return None


def _describe_unresponsive(path: Path) -> UnresponsiveNode:
    """Return name, run and process state of a daemon that does not answer."""
    from adpsgd_node.daemon.control.admin import daemon_pid
    from adpsgd_node.daemon.control.node_files import note_of
    from adpsgd_node.daemon.script.process_tree import explain_hang

    try:
        pid = daemon_pid(path)
    except AdpsgdError:
        pid = 0  # too many calls wait for the daemon already
    why = explain_hang(pid) if pid else "check the state of its process"
    if (note := note_of(path)) is not None:
        return UnresponsiveNode(note.node, note.run, why)
    run, _, node = path.stem.partition(".")  # the daemon could not write its note
    return UnresponsiveNode(node, run, why)


def _no_match_message(
    selector: NodeSelector, folders: Sequence[Path], found: Sequence[Found], silent: Sequence[WithoutStatus]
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
