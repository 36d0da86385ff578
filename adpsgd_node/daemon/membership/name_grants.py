"""Give a machine that joins by token a name that no other node has: machines from one image have one host name."""

from __future__ import annotations

import asyncio
import itertools
import re

from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.ids import numbered_name
from adpsgd_node.recent import RecentDict
from adpsgd_node.wire.node_name import decode_node_name, encode_node_name

RESERVED_S = 300.0
"""Time for a node to join under the name that it was given."""
MAX_RESERVED = 1024


class NameGrants:
    """The server side of `Membership/Name`."""

    def __init__(self, swim: Swim) -> None:
        self._swim = swim
        self._reserved: RecentDict[str, float] = RecentDict(MAX_RESERVED)
        """Until when each name is kept for the node that was given it."""

    async def answer(self, data: bytes) -> bytes:
        """Return the name that the caller asks for if it is free, else the first numbered one that is."""
        wanted, now = decode_node_name(data), asyncio.get_running_loop().time()
        # A node that has trained may return under its name, also after the members have forgotten it.
        known = {one.name for one in self._swim.members()} | {one.node.name for one in self._swim.progress.entries()}
        taken = known | {re.sub(r"-gpu\d+$", "", name) for name in known}  # as `--per-gpu` names its nodes
        names = itertools.chain([wanted], (numbered_name(wanted, number) for number in itertools.count(2)))
        free = next(name for name in names if name not in taken and self._reserved.get(name, now) <= now)
        self._reserved[free] = now + RESERVED_S
        return encode_node_name(free)
