"""Print the command with which another machine joins the run of a node on this machine."""

from __future__ import annotations

import asyncio
import sys

from adpsgd_cli.node.lookup import NodeSelector, find_node, takes_node

TIMEOUT_S = 10.0


@takes_node
def invite(selector: NodeSelector) -> None:
    """Print the command that adds another machine to a node's run. Keep it secret: its token holds the run's key.

    The token does not expire; `adpsgd-node key rotate` revokes it.

    Exit codes: 0 printed; 1 the run has no key, or no such node runs here; 2 wrong options; 130 interrupted.
    """
    asyncio.run(_invite(selector))


async def _invite(selector: NodeSelector) -> None:
    from adpsgd_node.daemon.control.admin import request_invitation
    from adpsgd_node.daemon.control.invitation import HEADING
    from adpsgd_node.daemon.membership.wsl import wsl_advice

    path, status = await find_node(selector)
    command = await request_invitation(path, TIMEOUT_S)
    if not status.self_member.outbound_only and (advice := wsl_advice(status.self_member.address)):
        print(f"Warning: {advice}", file=sys.stderr)
    print(HEADING, file=sys.stderr)  # so that a file or a pipe gets the command alone
    print(command)
