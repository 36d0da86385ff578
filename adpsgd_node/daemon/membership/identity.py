"""Make a node's identity unique. The identity is a name and a boot number, which numbers the node's starts.

`BootFile` makes each boot number larger than those before, even if the clock was set back. `NameGrants` gives a machine
that joins by token a name that no other node has, because machines made from one image have the same host name.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import time
from pathlib import Path

from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.ids import MAX_BOOT, NodeId, numbered_name
from adpsgd_node.recent import RecentDict
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.membership import decode_node_name, encode_node_name

MAX_OUTBID = 3
"""Most times that one process takes a larger number because peers remember one: more would be an attack."""
MAX_FILE_BYTES = 64

RESERVED_S = 300.0
"""Time for a node to join under the name that it was given."""
MAX_RESERVED = 1024


class BootFile:
    """The last boot number of this node, in the file `boot` of its output folder.

    The clock alone would do, in milliseconds to be readable in a log, if it were never set back; the file alone, if no
    folder were ever lost. So the larger of the two is taken. If both fail, the peers report the number that they
    remember.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / "boot"
        self._times_exceeded = 0
        self._log = EventLog("boot")

    def next(self) -> int:
        """Choose and store the boot number of this start."""
        boot = max(time.time_ns() // 1_000_000, self._last() + 1)
        self.note(boot)
        return boot

    def note(self, boot: int) -> None:
        """Store the boot number in use. If this fails, the node goes on, and its next start uses the clock."""
        try:
            with write_atomically(self.path) as file:
                file.write(f"{boot}\n".encode())
        except OSError as error:
            self._log.warning(
                "training is not affected, but this node cannot write a file that it needs if this machine's clock is "
                "set back: make this file writable",
                path=self.path,
                cause=error.strerror,
                boot=boot,
            )

    def exceed(self, own: NodeId, ghost: NodeId) -> NodeId | None:
        """Choose and store a boot number above one that peers remember.

        ghost: the earlier start of this node with that number. Returns this node's new id; None when the number is too
        large, or this was done too often.
        """
        if not own.boot < ghost.boot < MAX_BOOT or self._times_exceeded >= MAX_OUTBID:
            return None
        self._times_exceeded += 1
        self.note(ghost.boot + 1)
        return NodeId(own.name, ghost.boot + 1)

    def _last(self) -> int:
        """Return the number in the file; 0 if there is none that can be used."""
        try:
            with self.path.open("rb") as file:
                text = file.read(MAX_FILE_BYTES)
        except FileNotFoundError:
            return 0
        except OSError as error:
            self._log_unusable(error.strerror)
            return 0
        digits = text.strip()
        if not digits.isdigit() or not int(digits) < MAX_BOOT:
            self._log_unusable("the file is damaged")
            return 0
        return int(digits)

    def _log_unusable(self, cause: str | None) -> None:
        self._log.info(
            f"this node cannot read a file that it needs only if this machine's clock is set back ({cause}), and "
            "writes the file again",
            path=self.path,
        )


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
