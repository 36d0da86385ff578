"""Make a node on this machine leave its run cleanly."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from typing import Annotated

import typer

from adpsgd_cli.node.lookup import ASK_TIMEOUT_S, NodeOfOtherRelease, NodeSelector, find_node_of_any_release, takes_node
from adpsgd_cli.options import quantity_parser
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.settings.quantity import Seconds
from adpsgd_node.system.process_handle import ProcessHandle
from adpsgd_node.text import printable

MARGIN_S = 15.0
"""Time to wait for the process after the daemon's own deadline: the kernel may be slow to free a large process."""

EPILOG = (
    "Exit codes: 0 the node has left (with --no-wait: it has begun to leave); 1 no such node runs here, or it did not "
    "end in time, was killed or failed; 2 wrong options; 130 interrupted, but the node still leaves."
)


@takes_node
def drain(
    selector: NodeSelector,
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout",
            metavar="SECONDS",
            parser=quantity_parser("timeout", Seconds, 1),
            help="Time that the node may take to leave; default: its --drain-timeout.",
        ),
    ] = None,
    no_wait: Annotated[
        bool, typer.Option("--no-wait", help="Return at once; do not wait until the node has ended.")
    ] = False,
) -> None:
    """Make a node leave its run and end, after it has averaged once more with a peer and written a checkpoint.

    The other nodes keep what it has learnt, and do not treat its leaving as a failure. SIGTERM to the daemon does the
    same. A second SIGTERM ends the node at once.
    """
    asyncio.run(_drain(selector, timeout or 0.0, wait=not no_wait))


async def _drain(selector: NodeSelector, timeout_s: float, *, wait: bool) -> None:
    """Ask the node to leave and, with `wait`, wait until its process has ended."""
    from adpsgd_cli.node.ended import last_ended, what_is_left
    from adpsgd_node.daemon.control.admin import daemon_pid, request_drain

    found = await find_node_of_any_release(selector)
    if isinstance(found, NodeOfOtherRelease):  # an upgrade has to stop it
        print(f"{found.difference}; it can still stop the node", file=sys.stderr)
        path, name, run, over = found.socket, found.node, found.run, False
    else:
        path, status = found
        name, run = status.self_member.name, status.run_id
        over = 0 < status.samples_target <= status.samples_total
    who = f"{name} of run {run}"
    # Opened before the daemon is asked to leave: while it runs, its pid cannot belong to another process.
    process = _process(daemon_pid(path)) if wait else None
    try:
        begun = time.monotonic()
        draining = await request_drain(path, timeout_s, ASK_TIMEOUT_S)
        print(f"{who} is leaving; this takes at most {draining.timeout_s:.3g} s (process {draining.pid})", flush=True)
        if not wait:
            return
        if process is None:
            raise AdpsgdError(
                f"{who} is leaving, but this command cannot see its process, which may be in another container: "
                f"`adpsgd-node status {name}` shows whether {name} still runs"
            )
        if not await _wait_for_end(process, draining.timeout_s + MARGIN_S):
            raise AdpsgdError(
                f"{who} has not ended within {draining.timeout_s + MARGIN_S:.0f} s: `adpsgd-node logs {name}` shows "
                f"why. `kill -KILL {draining.pid}` ends {name} at once"
            )
    finally:
        if process is not None:
            process.close()
    if path.exists():  # a daemon that leaves cleanly removes its socket
        raise AdpsgdError(
            f"{who} was killed or failed before it had left the run: `adpsgd-node logs {name}` shows why. The other "
            f"nodes go on without {name}"
        )
    print(f"{who} has left after {time.monotonic() - begun:.1f} s" + "; the run had reached its target" * over)
    if (ended := last_ended(NodeSelector(name, run))) is not None and (left := what_is_left(ended)):
        print(printable(left))


def _process(pid: int) -> ProcessHandle | None:
    """Return a handle to wait for a process; None if it is not visible here, as in another container."""
    if not pid:
        return None
    with contextlib.suppress(OSError):  # the caller reports that the process is not visible
        return ProcessHandle(pid)
    return None


async def _wait_for_end(process: ProcessHandle, timeout_s: float) -> bool:
    """Wait for a process to end. Returns False if it has not ended within `timeout_s`."""
    loop, over = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(process, over.set)
    try:
        async with asyncio.timeout(timeout_s):
            await over.wait()
    except TimeoutError:
        return False
    finally:
        loop.remove_reader(process)
    return True
