"""Fetch the second moments of a peer's optimizer, for a script that has joined late (`trainer/late_join/`).

The script trains meanwhile, and also does without them. So a failure only ends in a line of the log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from adpsgd_node.checkpoint.extra_files import PEER_MOMENTS_FILE
from adpsgd_node.core.membership.member import Member, Phase
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.core.relay import call_address
from adpsgd_node.daemon.joining.transfer import describe_failure, fetch_file
from adpsgd_node.daemon.runtime.task import Tasks, clean_up, in_thread
from adpsgd_node.errors import TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.net.transport import Transport
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.model import FetchRequest

FIRST_PAUSE_S, LONGEST_PAUSE_S, PAUSE_GROWTH = 0.05, 10.0, 1.5
"""Pauses between two requests. The first request is refused, as it only makes the peer's script write the file."""
PATIENCE_S = 600.0
"""Time after which no further request begins. A large model on a GPU needs many steps to write its moments."""
BYTES_PER_VALUE, HEADER_BYTES = 8, 16 << 20
"""The file may have so many bytes for each value of the model, and so many more."""


class MomentsFetcher:
    """Answers the requests of this node's script for second moments."""

    def __init__(
        self, run_id: RunId, transport: Transport, swim: Swim, tasks: Tasks, folder: Callable[[], Path]
    ) -> None:
        """`folder` returns where the trainer reads the file."""
        self._run_id, self._transport, self._swim, self._tasks, self._folder = run_id, transport, swim, tasks, folder
        self._is_fetching = False
        self._log = EventLog("adopt")

    def follow_trainer(self, model_buffer: ModelBuffer) -> None:
        """Begin to fetch, if the script has asked for moments."""
        header = model_buffer.header
        if header.fetch_moments > header.moments_fetched and not self._is_fetching:
            self._is_fetching = True
            self._tasks.start("fetch the moments of a peer's optimizer", self._answer(model_buffer))

    async def _answer(self, model_buffer: ModelBuffer) -> None:
        header, path = model_buffer.header, self._folder() / PEER_MOMENTS_FILE
        number, layout = header.fetch_moments, model_buffer.layout
        request = FetchRequest(PROTOCOL_VERSION, self._run_id, layout.schema, moments=True)
        if why := await self._fetch(request, path, BYTES_PER_VALUE * layout.elements + HEADER_BYTES):
            await clean_up(partial(path.unlink, missing_ok=True))
            self._log.info("the script's optimizer goes on without the second moments of another node", why=why)
        header.moments_fetched, self._is_fetching = number, False

    async def _fetch(self, request: FetchRequest, path: Path, most_bytes: int) -> str:
        """Fetch the file; return why that has failed, or an empty text."""
        loop, pause_s = asyncio.get_running_loop(), FIRST_PAUSE_S
        give_up_at = loop.time() + PATIENCE_S
        while (peer := self._most_trained()) is not None:
            try:
                await in_thread(partial(path.unlink, missing_ok=True))  # a part of an earlier file would be kept
                await fetch_file(self._transport, call_address(peer), request, path, most_bytes)
            except (OSError, TransportError, WireError) as error:
                if loop.time() > give_up_at or isinstance(error, OSError):
                    return f"{peer.name}: {describe_failure(error)}"
                await asyncio.sleep(pause_s)
                pause_s = min(LONGEST_PAUSE_S, PAUSE_GROWTH * pause_s)
            else:
                self._log.info("copied the second moments of another node's optimizer", donor=peer.id)
                return ""
        return "no node that trains has made more steps"

    def _most_trained(self) -> Member | None:
        """Return the training peer with the most steps, if it has made more than this node."""
        swim = self._swim
        peers = [member for member in swim.live() if member.phase is Phase.TRAINING]
        most = max((swim.self_member, *peers), key=lambda member: swim.progress.of(member.id).steps)
        return None if most.id == swim.self_member.id else most
