"""Show what the nodes of this machine are doing."""

from __future__ import annotations

import asyncio
import functools
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from adpsgd_cli.node.lookup import ASK_TIMEOUT_S, CHOOSE, Found, NodeSelector, find_nodes, format_nodes, takes_node
from adpsgd_cli.node.remote import RemoteNode, TokenFile, Url, remote_node
from adpsgd_node.errors import AdpsgdError

if TYPE_CHECKING:  # imports protobuf, which only a running command needs
    from adpsgd_node.wire.admin import Status

WATCH_INTERVAL_S = 1.0


@takes_node
def status(
    selector: NodeSelector,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object; with --watch, one per line.")] = False,
    watch: Annotated[bool, typer.Option("--watch", help="Refresh every second until the node ends.")] = False,
    everyone: Annotated[
        bool, typer.Option("--all", help="List all nodes of a large run, as in a pipe; not only those to look at.")
    ] = False,
    url: Url = None,
    http_token_file: TokenFile = None,
) -> None:
    """Show the status of a node, and what it knows of the other nodes in its run.

    The node runs on this machine, or with --url on another.
    """
    remote = remote_node(url, http_token_file, selector)
    source = _Local(selector) if remote is None else _Remote(remote)
    asyncio.run(_show(source, as_json=as_json, watch=watch, everyone=everyone))


async def _show(source: _Local | _Remote, *, as_json: bool, watch: bool, everyone: bool) -> None:
    """Print the node's status once or, with `watch`, until it no longer answers."""
    from rich.live import Live

    from adpsgd_cli.fitting_table import wide_console
    from adpsgd_cli.node.status_view import to_table
    from adpsgd_node.daemon.status.status_json import to_json

    current = await source.first()
    console = wide_console()
    view = functools.partial(to_table, everyone=everyone or not console.is_terminal)

    def show(now: Status) -> None:
        if as_json:
            print(json.dumps(to_json(now)), flush=True)
        else:
            console.print(view(now))

    if not watch:
        show(current)
    elif as_json or not console.is_terminal:  # in a pipe, print one status after the other
        await _follow(source, current, show)
    else:
        with Live(view(current), console=console, auto_refresh=False, transient=False) as live:
            await _follow(source, current, lambda now: live.update(view(now), refresh=True))


async def _follow(source: _Local | _Remote, current: Status, show: Callable[[Status], None]) -> None:
    """Show the status again and again, until the node no longer answers."""
    while True:
        show(current)
        await asyncio.sleep(WATCH_INTERVAL_S)  # poll: the daemon sends no updates by itself
        try:
            current = await source.next()
        except AdpsgdError as error:
            print(f"{current.self_member.id.name} no longer answers: {source.why(error)}", file=sys.stderr)
            return


class _Local:
    """A node of this machine."""

    def __init__(self, selector: NodeSelector) -> None:
        self._wanted = selector
        self._path = Path()

    async def first(self) -> Status:
        """Find the node, and return its status."""
        self._path, status = await _first(self._wanted)
        return status

    async def next(self) -> Status:
        """Return the status of the node that `first` has found."""
        from adpsgd_node.daemon.control.admin import fetch_status

        return await fetch_status(self._path, ASK_TIMEOUT_S)

    def why(self, error: AdpsgdError) -> str:
        """Return why a daemon no longer answers: one that ended cleanly has removed its socket."""
        return str(error) if self._path.exists() else "it has ended"


class _Remote:
    """A node of another machine."""

    def __init__(self, node: RemoteNode) -> None:
        self.first = self.next = node.status

    def why(self, error: AdpsgdError) -> str:
        return str(error)


async def _first(selector: NodeSelector) -> Found:
    """Return the node that matches; of several, the first by run and name, with a note on stderr."""
    here = await find_nodes(selector)
    if not here.found:
        raise AdpsgdError("; ".join(map(str, here.silent)))
    if len(here.found) + len(here.silent) > 1:
        everyone = format_nodes(here.found, here.silent)
        print(
            f"several nodes match: {everyone}; this is the status of the first node. To see another node, {CHOOSE}",
            file=sys.stderr,
        )
    return here.found[0]
