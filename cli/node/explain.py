"""Explain what a node is doing, why it does not train if it does not, and what to do next."""

from __future__ import annotations

import asyncio
import time

from adpsgd_cli.node.lookup import NodeSelector, UnresponsiveNode, find_nodes, takes_node
from adpsgd_cli.node.remote import TokenFile, Url, remote_node
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.text import printable


@takes_node
def explain(selector: NodeSelector, url: Url = None, http_token_file: TokenFile = None) -> None:
    """Explain what a node is doing, why it does not train if it does not, and what to do next.

    For a node that no longer runs, explain how it ended. Without NODE, explain every node that runs here. With --url,
    ask a node on another machine.

    Exit codes: 0 explained, even if something is wrong; 1 no such node runs or ran here; 2 wrong options;
    130 interrupted.
    """
    remote = remote_node(url, http_token_file, selector)
    if remote is None:
        print("\n\n".join(asyncio.run(_explain(selector))))
    else:
        print("\n".join(map(printable, asyncio.run(remote.explanation()).split("\n"))))


async def _explain(selector: NodeSelector) -> list[str]:
    """Return a paragraph for each node that matches."""
    from adpsgd_cli.node.ended import last_ended, what_is_left
    from adpsgd_node.daemon.status.verdict import explanation_of, judge_end, judge_silence

    try:
        here = await find_nodes(selector)
    except AdpsgdError:
        if (last := last_ended(selector)) is None:
            raise
        return [
            printable(f"{last.node} of run {last.run} {judge_end(last, time.time())} {what_is_left(last)}".rstrip())
        ]
    paragraphs = [explanation_of(status) for _, status in here.found]
    for daemon in here.silent:
        if isinstance(daemon, UnresponsiveNode):
            paragraphs.append(printable(f"{daemon.node} of run {daemon.run} {judge_silence(daemon.why)}"))
        else:
            paragraphs.append(str(daemon))
    return paragraphs
