"""Send this node's model to other nodes: answer whether it has one, and stream parts of it at a limited rate.

A node in this role is a *donor*. It sends four things: chunks of the model that it trains; its frozen and constant
tensors, which exchanges do not average; the second moments of its optimizers; and the file with the model of the best
evaluation. All transfers share one budget of bytes per second, because the node goes on training and exchanging
meanwhile.
"""

from __future__ import annotations

import asyncio
import math
import zlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from adpsgd_node.checkpoint.extra_files import OWN_MOMENTS_FILE
from adpsgd_node.checkpoint.models.best_file import PEER_BEST_FILE, read_best
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors
from adpsgd_node.codecs.checksum import DIGEST_BYTES, digest_of
from adpsgd_node.core.age import StalePeers
from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.assignment.data_sums import NO_SUMS, DataSums
from adpsgd_node.core.budget import ByteBudget
from adpsgd_node.core.joining.adoption import RunProgress
from adpsgd_node.core.joining.mismatch import protocols_differ
from adpsgd_node.core.joining.setup import NO_SETUP, Setup
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.core.run.best import Best, Handover
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.core.tensor import FrozenDigests
from adpsgd_node.daemon.config.settings import JoiningConfig
from adpsgd_node.daemon.exchange.throttle import UNLIMITED, Throttle
from adpsgd_node.daemon.joining.transfer import REQUEST_TIMEOUT_S, RETRY_AFTER_MS, ChunkStream, send_file, send_tensors
from adpsgd_node.daemon.runtime.task import clean_up, in_thread
from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.net.transport import Stream, broken_after, check_caller_name
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.telemetry.metrics import FetchOutcome, Metrics
from adpsgd_node.wire.limits import MAX_RETRY_AFTER_MS
from adpsgd_node.wire.model import (
    FetchChunk,
    FetchHeader,
    FetchRequest,
    OfferRequest,
    OfferResponse,
    decode_fetch,
    decode_offer_request,
    encode_fetch,
    encode_offer_response,
)

MAX_FETCHES = 2
"""Most transfers of one kind that run at once. A further node is told when to ask again."""
BUSY = f"is already sending to {MAX_FETCHES} other nodes"
BURST_S = 0.1
"""Seconds' worth of the byte budget that may be sent at once after a pause."""
MIN_RETRY_AFTER_MS = 50
HELD_RETRY_AFTER_MS = 1000
"""When a node should ask again while this node's model is `OfferedModel.held`. Other donors send theirs meanwhile."""
ASKS_AGAIN_S = 10.0
"""How long a node that was told to ask again for the best model is expected back. After that it counts as gone."""
BLOCK_BYTES = 1 << 20
"""Bytes that are checksummed in one turn of the event loop, which takes about a millisecond."""
LOG_AGAIN_S = 300.0
MAX_ASKERS = 4096
"""Most nodes that are remembered for `Donor.joining_nodes`."""


@dataclass(frozen=True, slots=True)
class OfferedModel:
    """What this node could send right now."""

    phase: Phase
    model_buffer: ModelBuffer | None
    """None until the trainer has announced its model."""
    has_model: bool
    """Whether the model buffer holds the run's parameters, all of them finite."""
    checkpoint: RunProgress | None = None
    """How far the run was in the newest checkpoint that this node could resume from; None if it has none."""
    trained_samples: int = 0
    """Samples of the run that the model in the model buffer has seen."""
    initial_digests: FrozenDigests | None = None
    """Digests of the frozen and constant tensors, which must be equal on all nodes, as the script began with them."""
    final_digests: FrozenDigests | None = None
    """Digests of the same tensors after the last step; None until then."""
    frozen: FrozenTensors | None = None
    """Where the trainer has stored the values of the frozen and constant tensors; None until it has stored them."""
    folder: Path = Path()
    """Folder with the files that `frozen` names."""
    best: Path = Path()
    """File for the model of this node's best evaluation; it may not exist."""
    stale: StalePeers = ()
    """Peers that are away or whose models are out of date. A node that copies this model takes over the list, as it did
    not see those peers go away (`core.age`)."""
    data_sums: DataSums = NO_SUMS
    """Describes the run's training data, with which a joining node compares its own."""
    setup: Setup = NO_SETUP
    without_seeds: bool = False
    held: bool = False
    """Whether the model must not reach other nodes for now, as while a joining node's loss is being checked."""


class Donor:
    """The server side of the Model service. It calls no other node, so nodes never wait in a circle (invariant 3)."""

    def __init__(
        self,
        identity: NodeId,
        run_id: RunId,
        terms: TrainingTerms,
        offered: Callable[[], OfferedModel],
        run: Run,
        config: JoiningConfig,
        metrics: Metrics,
        throttle: Throttle = UNLIMITED,
    ) -> None:
        """Set up the byte budget for sending models.

        `offered` returns what this node can send at the moment. The bandwidth limit of `throttle` applies in addition
        to the budget.
        """
        self.kept_file: Callable[[bytes, int], Path | None] = lambda *_: None
        """Returns the file of a model that the script has kept, by its schema and its round."""
        self.take_best: Callable[[NodeId, Best], Awaitable[tuple[Handover, str]]] | None = None
        """Answers a leaving node that hands over its best model; see `BestHandover.take`."""
        self._identity = identity
        self._run_id = run_id
        self._terms = terms
        self._offered_model = offered
        self._run = run
        self._metrics = metrics
        self._throttle = throttle
        self._budget = ByteBudget(config.donor_bytes_per_s, BURST_S * config.donor_bytes_per_s, now=0.0)
        self._transfers: dict[_Transfer, None] = {}
        """Chunk ranges that are being sent, at most `MAX_FETCHES`."""
        self._giving_tensors = 0
        """Number of nodes that are being sent frozen and constant tensors."""
        self._giving_best = 0
        """Number of nodes that are being sent the model of an evaluation."""
        self._is_giving_moments = False
        self._sent_away_at = -math.inf
        """Loop time at which a node that wants the model of an evaluation was last told to ask again."""
        self._askers: set[NodeId] = set()
        """Nodes that have asked for an offer since the last call of `joining_nodes`."""
        self._log = EventLog("donor")
        self._once = OncePer(LOG_AGAIN_S)

    @property
    def sends_best_model(self) -> bool:
        """Whether a node is being sent the best model, or is expected to ask again. A finished node stays for these."""
        return self._giving_best > 0 or asyncio.get_running_loop().time() - self._sent_away_at < ASKS_AGAIN_S

    def joining_nodes(self) -> frozenset[NodeId]:
        """Return the nodes that have asked for an offer since the last call: each has a script, and no model yet."""
        askers, self._askers = frozenset(self._askers), set()
        return askers

    async def offer(self, data: bytes) -> bytes:
        """Answer an `OfferRequest`: this node's phase, its model or checkpoint, and its state of the run."""
        request = decode_offer_request(data)
        check_caller_name(request.source.name)
        offered = self._offered_model()
        refusal = self._refusal(request, offered.model_buffer)
        if not request.source.boot:
            pass  # boot number 0: the request comes from a command, not from a joining node
        elif refusal is not None:
            self._log_refusal(request.source, refusal)
        elif len(self._askers) < MAX_ASKERS and not request.at_end:
            self._askers.add(request.source)
        if refusal is not None and refusal.reason is RefusalReason.PROTOCOL:
            # Without the run's state, or the caller might give up its own checkpoint for this run.
            return encode_offer_response(
                OfferResponse(source=self._identity, phase=offered.phase, has_model=False, refusal=refusal)
            )
        handover = Handover.UNKNOWN
        if request.hand_over is not None and refusal is None and self.take_best is not None:
            handover, why = await self.take_best(request.source, request.hand_over)
            refusal = Refusal(RefusalReason.FULL, why) if why else None
        differs = refusal is not None and refusal.reason is RefusalReason.SCHEMA and offered.model_buffer is not None
        standing = offered.checkpoint or RunProgress(samples=0, steps=0)
        compared = (offered.final_digests if request.at_end else offered.initial_digests) if offered.has_model else None
        unlike = compared is not None and request.compared not in (b"", compared.digest)
        response = OfferResponse(
            source=self._identity,
            phase=offered.phase,
            has_model=offered.has_model,
            step=offered.model_buffer.header.step if offered.model_buffer else 0,
            refusal=refusal,
            tensors=tuple(p.spec for p in offered.model_buffer.layout.placements)
            if differs and offered.model_buffer
            else (),
            has_checkpoint=offered.checkpoint is not None,
            checkpoint_steps=standing.steps,
            checkpoint_samples=standing.samples,
            run=self._run.state,
            compared=compared.digest if compared else b"",
            compared_tensors=compared.tensors if compared and unlike else {},
            trained_samples=offered.trained_samples if offered.has_model else 0,
            samples=compared.samples if compared and unlike and request.wants_samples else (),
            handover=handover,
            data_sums=offered.data_sums if offered.has_model and refusal is None else NO_SUMS,
            setup=offered.setup,
            without_seeds=offered.without_seeds,
        )
        return encode_offer_response(response)

    async def fetch(self, stream: Stream) -> None:
        """Answer a `FetchRequest`: send the requested data within the shared byte budget, or else a refusal."""
        request = await _request(stream)
        give = (
            self._give_best
            if request.best or request.kept
            else self._give_tensors
            if request.tensors
            else self._give_range
        )
        give, answer = self._give_moments if request.moments else give, ChunkStream(stream)
        if (refusal := await give(answer, request, self._offered_model())) is not None:
            await answer.send(encode_fetch(refusal))

    async def _give_range(
        self, answer: ChunkStream, request: FetchRequest, offered: OfferedModel
    ) -> FetchHeader | None:
        """Stream a range of the model's chunks and return None, or return a refusal for the caller to send.

        Each chunk is read just before it is sent, so the chunks may be from different steps.
        """
        header = self._answer(request, offered)
        if header.refusal is not None or offered.model_buffer is None:
            self._metrics.fetch_ended(FetchOutcome.BUSY if header.retry_after_ms else FetchOutcome.REFUSED)
            return header
        stop = request.first_chunk + request.chunk_count if request.chunk_count else header.chunk_count
        transfer = _Transfer(offered.model_buffer, range(request.first_chunk, stop), asyncio.get_running_loop().time())
        self._transfers[transfer] = None
        end = FetchOutcome.BROKEN
        try:
            await answer.send(encode_fetch(header))
            await self._send_chunks(answer, transfer, request)
            end = FetchOutcome.COMPLETE
        finally:
            del self._transfers[transfer]
            self._metrics.fetch_ended(end)
        return None

    async def _give_best(self, answer: ChunkStream, request: FetchRequest, offered: OfferedModel) -> FetchHeader | None:
        """Send the file with the model of one evaluation, to `MAX_FETCHES` nodes at once; or return a refusal."""
        if request.kept:
            path = await in_thread(lambda: self.kept_file(request.schema, request.kept))
        else:
            path = await in_thread(lambda: self._file_of(request.best, offered.best))
        if (refusal := self._refusal(request, offered.model_buffer)) is not None:
            return FetchHeader(refusal=refusal)
        if path is None:
            return FetchHeader(refusal=self._cannot("does not have the model of that evaluation"))
        if self._giving_best >= MAX_FETCHES:
            self._sent_away_at = asyncio.get_running_loop().time()
            return FetchHeader(refusal=self._cannot(BUSY), retry_after_ms=MIN_RETRY_AFTER_MS)
        self._giving_best += 1
        try:
            self._metrics.model_sent(await send_file(answer, self.wait_for_budget, path, request.first_part))
        finally:
            self._giving_best -= 1
        return None

    def _file_of(self, key: int, own: Path) -> Path | None:
        """Return the file with the model of an evaluation: this node's `own`, or the one that a peer has left here."""
        for path in (own, own.parent / PEER_BEST_FILE):
            if (found := read_best(path, self._run_id)) is not None and found.key == key:
                return path
        return None

    async def _give_tensors(
        self, answer: ChunkStream, request: FetchRequest, offered: OfferedModel
    ) -> FetchHeader | None:
        """Send frozen and constant tensors, to `MAX_FETCHES` nodes at once; or return a refusal."""
        if (header := self._answer(request, offered)).refusal is not None:
            return header
        if offered.frozen is None:
            detail = f"the script of {self._identity.name} has not saved its frozen parameters and buffers yet"
            return FetchHeader(refusal=Refusal(RefusalReason.FULL, detail))
        if self._giving_tensors >= MAX_FETCHES:
            return FetchHeader(refusal=self._cannot(BUSY), retry_after_ms=MIN_RETRY_AFTER_MS)
        self._giving_tensors += 1
        try:
            given = await send_tensors(answer, self.wait_for_budget, request, offered.frozen, offered.folder)
        finally:
            self._giving_tensors -= 1
        self._metrics.model_sent(given)
        return None

    async def _give_moments(
        self, answer: ChunkStream, request: FetchRequest, offered: OfferedModel
    ) -> FetchHeader | None:
        """Send the second moments that the script has written, to one node at a time; or return a refusal.

        If there is no such file, the script is asked for one. It may be far from its next step, so the caller asks
        again instead of waiting.
        """
        if (refused := self._answer(request, offered)).refusal is not None or offered.model_buffer is None:
            return refused
        if self._is_giving_moments:
            return FetchHeader(refusal=self._cannot("is sending them to another node"), retry_after_ms=RETRY_AFTER_MS)
        header, path = offered.model_buffer.header, offered.folder / OWN_MOMENTS_FILE
        self._is_giving_moments = True
        try:
            is_writing = header.save_moments > header.moments_saved
            if is_writing or not await in_thread(path.exists):
                header.save_moments += not is_writing
                return FetchHeader(refusal=self._cannot("has not written them yet"), retry_after_ms=RETRY_AFTER_MS)
            try:
                self._metrics.model_sent(await send_file(answer, self.wait_for_budget, path, 0))
            finally:
                await clean_up(lambda: path.unlink(missing_ok=True))  # the next node gets newer moments
        finally:
            self._is_giving_moments = False
        return None

    def _cannot(self, why: str) -> Refusal:
        """Return a refusal for a request that this node cannot serve at present. `why` follows the node's name."""
        return Refusal(RefusalReason.FULL, f"{self._identity.name} {why}")

    async def _send_chunks(self, answer: ChunkStream, transfer: _Transfer, request: FetchRequest) -> None:
        """Send the chunks of one range, and the trailer. A chunk that the caller has already goes without data."""
        while transfer.chunks:
            index = transfer.chunks[0]
            at = DIGEST_BYTES * (index - request.first_chunk)
            theirs = request.digests[at : at + DIGEST_BYTES]
            self._check_offered(transfer)
            if theirs and theirs == digest_of(transfer.model_buffer.read_view(index, transfer.scratch)):
                chunk = FetchChunk(index, zlib.crc32(b""), b"")
                await asyncio.sleep(0)  # many chunks must not delay answers to pings
            else:
                await self.wait_for_budget(transfer.chunk_bytes(index))
                self._check_offered(transfer)
                chunk = await _snapshot(transfer.model_buffer, index, transfer.scratch)
            await answer.send_chunk(chunk)
            self._metrics.model_sent(len(chunk.data))
            transfer.chunks = transfer.chunks[1:]
        await answer.send_trailer()

    def _check_offered(self, transfer: _Transfer) -> None:
        now = self._offered_model()
        if now.model_buffer is not transfer.model_buffer or not now.has_model or now.held:
            raise StreamBrokenError(f"{self._identity.name} has no model to send any more")

    async def wait_for_budget(self, count: int) -> None:
        """Wait until the budget allows `count` more bytes. All transfers share it, in the order in which they ask."""
        loop = asyncio.get_running_loop()
        wait_s = self._budget.take(count, loop.time())
        try:
            await asyncio.sleep(wait_s)  # also if it is 0: the event loop has other work between two chunks
        except asyncio.CancelledError:
            self._budget.give_back(count, loop.time())
            raise
        await self._throttle.wait_for_link(count)

    def _answer(self, request: FetchRequest, offered: OfferedModel) -> FetchHeader:
        """Return the header of the answer, which describes the model's chunks or says why the request is refused."""
        model_buffer = offered.model_buffer
        refusal = self._refusal(request, model_buffer)
        if refusal is not None:
            return FetchHeader(refusal=refusal)
        if model_buffer is None or not offered.has_model:
            return FetchHeader(refusal=self._cannot("has no model to send"))
        if offered.phase is Phase.DRAINING:
            return FetchHeader(refusal=self._cannot("is leaving the run"))
        count, chunk_bytes = len(model_buffer.layout.chunks), model_buffer.layout.chunk_bytes
        retry_after_ms = 0
        if request.first_chunk >= count or request.first_chunk + request.chunk_count > count:
            last = request.first_chunk + max(1, request.chunk_count) - 1
            detail = (
                f"chunks {request.first_chunk} to {last} were requested, but {self._identity.name} has only {count}"
            )
            refusal = Refusal(RefusalReason.SCHEMA, detail)
        elif offered.held and not request.tensors:  # frozen tensors are not affected
            refusal = self._cannot("is still checking its own model")
            retry_after_ms = HELD_RETRY_AFTER_MS
        elif len(self._transfers) >= MAX_FETCHES:
            refusal = self._cannot(BUSY)
            retry_after_ms = self._retry_after_ms()
        return FetchHeader(
            refusal=refusal,
            stale=offered.stale,
            chunk_count=count,
            chunk_bytes=chunk_bytes,
            step=model_buffer.header.step,
            retry_after_ms=retry_after_ms,
        )

    def _retry_after_ms(self) -> int:
        """Estimate when all current transfers will be complete, from the budget and from their speed so far."""
        now = asyncio.get_running_loop().time()
        queued = sum(transfer.left_bytes() for transfer in self._transfers)
        wait_s = max(self._budget.wait_s(queued, now), *(transfer.left_s(now) for transfer in self._transfers))
        return min(max(int(1000 * wait_s), MIN_RETRY_AFTER_MS), MAX_RETRY_AFTER_MS)

    def _log_refusal(self, source: NodeId, refusal: Refusal) -> None:
        """Log that a joining node was refused, once in a while for each node and reason."""
        if self._once.due((source.name, refusal.reason), asyncio.get_running_loop().time()):
            self._log.notice(
                f"did not send the run's model to {source.name}: see the log of {source.name}, which says what to do. "
                "This node is not affected",
                node=source,
                why=refusal,
            )

    def _refusal(self, request: OfferRequest | FetchRequest, model_buffer: ModelBuffer | None) -> Refusal | None:
        """Return a refusal if the asking node has another protocol, run, training options or model; otherwise None."""
        if request.protocol != PROTOCOL_VERSION:
            detail = protocols_differ(self._identity.name, "the asking node", request.protocol)
            return Refusal(RefusalReason.PROTOCOL, detail)
        if request.run_id != self._run_id:
            # Commands recognize this refusal by its first word.
            detail = f"run {request.run_id!r} was asked for, but {self._identity.name} trains run {self._run_id!r}"
            return Refusal(RefusalReason.RUN, detail)
        if isinstance(request, OfferRequest) and request.terms != self._terms:
            detail = (
                f"the options differ: {self._identity.name} has {self._terms}, {request.source.name} has "
                f"{request.terms}; start all nodes with the same options"
            )
            return Refusal(RefusalReason.RUN, detail)
        if model_buffer is not None and request.schema != model_buffer.layout.schema:
            return Refusal(RefusalReason.SCHEMA, "the models differ")
        return None


class _Transfer:
    """One chunk range that is being sent."""

    def __init__(self, model_buffer: ModelBuffer, chunks: range, now: float) -> None:
        self._began, self._count = now, len(chunks)  # event-loop time, and the number of chunks in the whole range
        self.model_buffer = model_buffer
        self.chunks = chunks
        """Chunks that are still to be sent."""
        self.scratch = np.empty(model_buffer.layout.chunk_bytes // 4, np.float32)

    def chunk_bytes(self, index: int) -> int:
        start, stop = self.model_buffer.layout.chunks[index]
        return 4 * (stop - start)

    def left_bytes(self) -> int:
        """Return an upper bound of the bytes that are still to be sent."""
        return len(self.chunks) * self.model_buffer.layout.chunk_bytes

    def left_s(self, now: float) -> float:
        """Estimate the remaining seconds from the speed so far; 0 before the first chunk is sent."""
        given = self._count - len(self.chunks)
        return len(self.chunks) * (now - self._began) / given if given else 0.0


async def _request(stream: Stream) -> FetchRequest:
    """Wait for the request of a node that has connected."""
    async with broken_after(REQUEST_TIMEOUT_S, "the joining node sent no request"):
        message = await stream.receive()
    request = decode_fetch(message or b"")
    if not isinstance(request, FetchRequest):
        raise WireError(f"expected FetchRequest as the first frame, got {type(request).__name__}")
    return request


async def _snapshot(model_buffer: ModelBuffer, index: int, scratch: npt.NDArray[np.float32]) -> FetchChunk:
    """Copy one chunk of the model, including its pending deltas, and compute the checksum.

    The copy is made without interruption. The event loop may do other work between the blocks of the checksum.
    """
    data = model_buffer.read_view(index, scratch).tobytes()
    crc32 = 0
    for at in range(0, len(data), BLOCK_BYTES):
        if at:
            await asyncio.sleep(0)  # a large chunk must not delay answers to pings
        crc32 = zlib.crc32(memoryview(data)[at : at + BLOCK_BYTES], crc32)
    return FetchChunk(index, crc32, data)
