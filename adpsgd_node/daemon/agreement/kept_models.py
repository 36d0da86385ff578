"""List the models that this node's script has kept for its peers, and fetch theirs for a script that catches up."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

from adpsgd_node.checkpoint.models.kept_file import (
    COPIES_FOLDER,
    FETCHED_FILE,
    MAX_CHANGED_BYTES,
    MAX_HEADER_BYTES,
    kept_folder,
    models_in,
    name_of,
    read_vector,
)
from adpsgd_node.core.agreement.message import MAX_LISTED, KeptModel
from adpsgd_node.core.membership.member import Member
from adpsgd_node.core.relay import call_address
from adpsgd_node.daemon.agreement.rounds import Rounds, RoundsContext
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager
from adpsgd_node.daemon.joining.transfer import RefusedError, describe_failure, fetch_file
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.errors import CheckpointError, TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, SchemaHash
from adpsgd_node.model_buffer import Layout, ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES
from adpsgd_node.net.transport import Method
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.agreement import (
    KeptAnswer,
    KeptRequest,
    decode_kept_answer,
    decode_kept_request,
    encode_kept_answer,
    encode_kept_request,
)
from adpsgd_node.wire.model import FetchRequest

ASKED_PEERS = 3
"""So many of the oldest members are asked for their models. All nodes that took part have the same ones."""
ASK_S = 5.0
BUSY_S = 120.0
"""How long a peer that sends to other nodes is asked again."""
MOST_NORM = 100.0
"""A model with more than so many times the norm of this node's is not shown. Its rounding would spoil the own one."""


class KeptModels:
    """Both sides of the transfer of kept models, for one node."""

    def __init__(self, rounds: Rounds, context: RoundsContext, script_folder: Callable[[], Path]) -> None:
        self._showing: ChunkAverager | None = None
        """Has replaced the published model by a kept one."""
        self._rounds, self._context, self._script_folder = rounds, context, script_folder
        self._holders: dict[KeptModel, list[Member]] = {}
        self._log = EventLog("agreement")

    def folder(self, schema: bytes) -> Path:
        return kept_folder(self._script_folder(), schema)

    # What peers ask

    async def answer(self, data: bytes) -> bytes:
        """Answer a `KeptRequest`."""
        request = decode_kept_request(data)
        self._rounds.check_caller(request.run_id, request.source)
        models = await in_thread(lambda: models_in(self.folder(request.schema)))
        return encode_kept_answer(KeptAnswer(tuple(models[-MAX_LISTED:])))

    def file_of(self, schema: bytes, number: int) -> Path | None:
        """Return the file with the model of a round; None if the script does not keep that model."""
        folder = self.folder(schema)
        return next((folder / name_of(model) for model in models_in(folder) if model.round == number), None)

    # What the script asks

    async def of_peers(self, schema: SchemaHash) -> list[KeptModel]:
        """Return the newest models that peers have, or had for `copy_all`, the oldest first."""
        peers = [member for node, member in self._rounds.members.items() if node != self._context.identity]
        peers = peers[:ASKED_PEERS]
        self._holders = {}
        for peer, models in zip(peers, await asyncio.gather(*(self._ask(one, schema) for one in peers)), strict=True):
            for model in models:
                self._holders.setdefault(model, []).append(peer)
        copies = await in_thread(lambda: models_in(self.folder(schema) / COPIES_FOLDER))
        return sorted({*self._holders, *copies})[-MAX_LISTED:]

    async def copy_all(self, layout: Layout) -> None:
        """Copy the peers' models that this node lacks, as the peers are about to leave, and the script is late."""
        folder = self.folder(layout.schema)
        own = await in_thread(lambda: [*models_in(folder), *models_in(folder / COPIES_FOLDER)])
        for model in reversed(await self.of_peers(layout.schema)):
            if model not in own and await self._fetch(model, layout, part := folder / COPIES_FOLDER / FETCHED_FILE):
                with contextlib.suppress(OSError):
                    part.rename(part.with_name(name_of(model)))

    async def _ask(self, peer: Member, schema: SchemaHash) -> tuple[KeptModel, ...]:
        context = self._context
        request = encode_kept_request(KeptRequest(context.run_id, context.identity, schema))
        try:
            answer = await context.transport.call(call_address(peer), Method.KEPT, request, timeout_s=ASK_S)
            return decode_kept_answer(answer).models
        except (TransportError, WireError) as error:
            self._log.debug("a peer does not say which models its script has kept", peer=peer.name, cause=error)
            return ()

    async def fetch(self, model: KeptModel, model_buffer: ModelBuffer) -> bool:
        """Copy one of the models of `of_peers` to `FETCHED_FILE`; return whether a peer has sent it."""
        folder = self.folder(model_buffer.layout.schema)
        with contextlib.suppress(OSError):  # the usual case is that there is no such copy
            await in_thread(lambda: shutil.copyfile(folder / COPIES_FOLDER / name_of(model), folder / FETCHED_FILE))
            return True
        return await self._fetch(model, model_buffer.layout, folder / FETCHED_FILE)

    async def _fetch(self, model: KeptModel, layout: Layout, path: Path) -> bool:
        loop_time = asyncio.get_running_loop().time
        for peer in self._holders.get(model, ()):
            give_up_at = loop_time() + BUSY_S
            while True:
                try:
                    await self._fetch_from(peer, model, layout, path)
                except (TransportError, WireError, OSError, CheckpointError) as error:
                    if isinstance(error, RefusedError) and error.retry_after_ms and loop_time() < give_up_at:
                        await asyncio.sleep(error.retry_after_ms / 1000)
                        continue
                    # The peer's script may have replaced that model by a newer one.
                    self._log.debug(f"no kept model is copied: {peer.name} {describe_failure(error, advise=False)}")
                    break
                return True
        return False

    async def _fetch_from(self, peer: Member, model: KeptModel, layout: Layout, path: Path) -> None:
        context = self._context
        await in_thread(lambda: _make_room(path))
        request = FetchRequest(PROTOCOL_VERSION, context.run_id, layout.schema, kept=model.round)
        most_bytes = MAX_HEADER_BYTES + ELEMENT_BYTES * layout.elements + MAX_CHANGED_BYTES
        await fetch_file(context.transport, call_address(peer), request, path, most_bytes)
        if not await in_thread(lambda: bool(np.isfinite(read_vector(path, layout.elements)).all())):
            raise WireError("its values are not finite")

    async def show(self, name: str, model_buffer: ModelBuffer) -> bool:
        """Put the model of a file in place of the published one, until `put_back`; return whether that has worked."""
        averager, layout = self._context.engine.averager, model_buffer.layout
        assert averager is not None, "a script has joined"
        if model_buffer is not self._context.engine.model_buffer:  # the node has ended the run without its script
            averager = ChunkAverager(model_buffer, averager.own.ordinals)
        try:
            values = await in_thread(lambda: np.array(read_vector(self.folder(layout.schema) / name, layout.elements)))
        except (CheckpointError, MemoryError) as error:
            self._log.info("the script cannot validate a model that was kept", why=error)
            return False
        if not _norm(values) <= MOST_NORM * _norm(model_buffer.live) < math.inf:
            return False
        self._showing = averager
        for chunk, (start, stop) in enumerate(layout.chunks):
            averager.show(chunk, values[start:stop])
            await asyncio.sleep(0)  # the loop may answer pings
        return True

    def put_back(self, model_buffer: ModelBuffer) -> Iterator[None]:
        """Publish this node's own model again. Yields after each chunk."""
        if (averager := self._showing) is not None and averager.model_buffer is model_buffer:
            for chunk in range(len(model_buffer.layout.chunks)):
                averager.replace_published(chunk, averager.view(chunk).copy())
                yield
        self._showing = None


def _make_room(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)  # a transfer would go on after its parts


def _norm(values: Vector) -> float:
    with contextlib.suppress(FloatingPointError), np.errstate(over="raise", invalid="raise"):
        return float(np.linalg.norm(values))
    return math.inf
