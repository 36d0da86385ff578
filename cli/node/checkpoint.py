"""Make a node on this machine write a checkpoint now."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from adpsgd_cli.node.lookup import NodeSelector, find_node, takes_node
from adpsgd_cli.options import quantity_parser
from adpsgd_node.settings.quantity import Seconds

DEFAULT_TIMEOUT_S = 600.0
"""A large model's optimizer state may take minutes to leave its GPU, and gets half of this time."""


@takes_node
def checkpoint(
    selector: NodeSelector,
    timeout: Annotated[
        float,
        typer.Option(
            "--timeout",
            metavar="SECONDS",
            parser=quantity_parser("timeout", Seconds, 1),
            help="Give up after this time.",
        ),
    ] = DEFAULT_TIMEOUT_S,
) -> None:
    """Make a node write a checkpoint now, and print the checkpoint's folder; training goes on.

    Exit codes: 0 written; 1 not written, or no such node runs here; 2 wrong options; 130 interrupted.
    """
    asyncio.run(_checkpoint(selector, timeout))


async def _checkpoint(selector: NodeSelector, timeout_s: float) -> None:
    from adpsgd_node.daemon.control.admin import request_checkpoint

    path, _ = await find_node(selector)
    print(await request_checkpoint(path, timeout_s))
