"""Copy the run's model from peers that have it, the *donors*.

`Fetcher` copies the tensors that exchanges average, from several donors at once. `core.joining.fetch` plans which
chunks to request from which donor, and this module does the I/O.

`FrozenFetcher` copies frozen and constant tensors, for a script that joins with `adopt_frozen`. It copies only those
whose values differ from this node's, from one peer at a time:

    ask a peer for digests -> find the tensors that differ -> fetch them into one file, which the trainer reads

The file has the peer's dtypes, and the trainer converts the values. A tensor that differs only in precision is not
copied: each node keeps its own.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np

from adpsgd_node.checkpoint.model_file import encode_header
from adpsgd_node.checkpoint.models.frozen_file import WholeTensor, entry_of
from adpsgd_node.codecs.checksum import digest_of
from adpsgd_node.core.age import StalePeers
from adpsgd_node.core.joining.fetch import (
    AnswerInvalid,
    AskChunks,
    CancelRequest,
    ChunkArrived,
    DonorDropped,
    FetchConfig,
    FetchDone,
    FetchEffect,
    FetchEvent,
    FetchFailed,
    FetchPlan,
    FetchStarted,
    RangeEnded,
    RequestBroke,
    RequestRefused,
)
from adpsgd_node.core.membership.member import HOLDING, Member
from adpsgd_node.core.relay import PAUSE_S, call_address
from adpsgd_node.core.tensor import FrozenDigests
from adpsgd_node.daemon.config.settings import JoiningConfig
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.daemon.joining.tensor_types import check_described
from adpsgd_node.daemon.joining.transfer import (
    ChunkStream,
    PeerError,
    RefusedError,
    describe_failure,
    fetch_file,
    fetching,
)
from adpsgd_node.daemon.runtime.driver import Driver
from adpsgd_node.daemon.runtime.task import Tasks, in_thread
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import ModelMissingError, SchemaMismatchError, StreamBrokenError, TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.net.transport import Transport, time_limit_s
from adpsgd_node.telemetry.log import EventLog, OncePer, RetryLog
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.text import join_names
from adpsgd_node.wire.model import FetchHeader, FetchRequest

RELAYED_SILENCE_S = 30.0
"""Further time for a silent outbound-only donor, which is called through a relay. There is no other donor then, and its
connection may come back."""
RELAYED_PAUSE_S = 2 * PAUSE_S
"""Shortest pause before an outbound-only donor is asked again: it may need this long to return to a relay."""
LOG_AGAIN_S = 30.0
"""A fetch that fails is repeated until it succeeds; the log names each donor at most this often."""
MAX_DONORS = 64
"""Most donors considered for one fetch; they are tried in the order given."""

Store = Callable[[int, Vector], None]
"""Receives the index and the values of a chunk that has arrived."""

FETCHED_FILE = "adopted.safetensors"
"""The file in which the trainer gets the frozen and constant tensors that were copied."""
FROZEN_RETRY_S = 0.5
"""Pause before the peers are asked again, after none of them has sent its frozen and constant tensors."""


@dataclass(slots=True)
class Fetcher:
    """Copies the averaged tensors of the model from donors: the client side of `Model/Fetch`."""

    run_id: RunId
    transport: Transport
    config: JoiningConfig
    metrics: Metrics
    rng: random.Random
    on_stale: Callable[[StalePeers], None] = lambda _: None
    """Called with a donor's list of the peers that are away or whose models are out of date (`core.age`)."""
    once: OncePer = field(default_factory=lambda: OncePer(LOG_AGAIN_S))

    async def fetch(
        self,
        donors: Sequence[Member],
        model_buffer: ModelBuffer,
        store: Store | None = None,
        keep: Callable[[int], None] = lambda _: None,
    ) -> NodeId:
        """Fill `model_buffer.live` with chunks of the donors' parameters; return the donor that sent most of them.

        Donors are tried in the order given, so that order should be random. If `store` is given, each chunk is passed
        to it instead of being written to `live`. `keep` is called before a chunk of `live` is overwritten.

        The result is not a snapshot of any one node. The donors go on training and exchanging, so the chunks come from
        different moments and different nodes. AD-PSGD tolerates this: the stream of a single donor mixes moments as
        well, and donors differ only by their consensus distance, within which all nodes' parameters move anyway. The
        first exchanges bring the joining node closer to the others. But unless the run stands still, the result differs
        from every donor's model, and statistics that belong together (of a BatchNorm layer) may come from two nodes if
        a chunk boundary separates them.

        Raises `StreamBrokenError`, naming each donor and the reason, if no donor is left, and `SchemaMismatchError` if
        the donors use another chunk size. `model_buffer.live` may then hold some of the donors' chunks.
        """

        def overwrite(chunk: int, values: Vector) -> None:
            keep(chunk)
            np.copyto(model_buffer.live_chunk(chunk), values)

        return await _Fetch(self, donors[:MAX_DONORS], model_buffer, store or overwrite, fills_live=store is None).run()


class _Fetch:
    """One fetch: a task for each range that is being fetched; all tasks have ended when `run` returns."""

    def __init__(
        self, fetcher: Fetcher, donors: Sequence[Member], model_buffer: ModelBuffer, store: Store, *, fills_live: bool
    ) -> None:
        relayed = all(donor.outbound_only for donor in donors)
        silence_s = time_limit_s(model_buffer.layout.chunk_bytes) + (RELAYED_SILENCE_S if relayed else 0.0)
        config = FetchConfig(donors=fetcher.config.donors, silence_s=silence_s)
        if relayed:
            config = replace(config, stall_s=silence_s, pause_min_s=RELAYED_PAUSE_S)
        self._fetcher = fetcher
        self._model_buffer = model_buffer
        self._has_own_values = fills_live
        """Whether `live` is to be filled, which has the script's own first weights."""
        self._store = store
        self._plan = FetchPlan(len(model_buffer.layout.chunks), [donor.id for donor in donors], config, fetcher.rng)
        self._addresses = {donor.id: call_address(donor) for donor in donors}
        self._log = EventLog("fetch")
        self._driver: Driver[FetchEvent, FetchEffect] = Driver(self._plan, self._execute)
        self._tasks = Tasks(lambda _, error: self._fail(error))
        self._request_tasks: dict[int, asyncio.Task[None]] = {}
        """The task of each running request, by the request's number."""
        self._result: asyncio.Future[NodeId] = asyncio.get_running_loop().create_future()
        self._mismatch = ""
        """The error message if a donor has another chunk size than this node; empty while no donor has."""

    async def run(self) -> NodeId:
        """Fetch all chunks into the model buffer; return the donor that sent most of them."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        if self._fetcher.once.due("fetching", began):
            self._log.info(
                "copying the run's model from other nodes",
                donors=len(self._addresses),
                chunks=len(self._model_buffer.layout.chunks),
            )
        try:
            self._driver.post(FetchStarted())
            donor = await self._result
        finally:
            self._driver.close()
            await self._tasks.cancel()
        given = " ".join(f"{node.name}:{count}" for node, count in sorted(self._plan.given.items()))
        seconds = loop.time() - began
        self._log.info(
            "copied the run's model from other nodes",
            chunks_from=given,
            refetched=self._plan.refetched,
            seconds=seconds,
        )
        return donor

    def _execute(self, effect: FetchEffect) -> None:
        """Carry out a decision of the plan."""
        match effect:
            case AskChunks(number, donor, first, stop):
                name = f"fetch chunks {first} to {stop - 1} from {donor}"
                self._request_tasks[number] = self._tasks.start(name, self._ask(effect))
            case CancelRequest(number):
                if (task := self._request_tasks.pop(number, None)) is not None:
                    task.cancel()
            case DonorDropped(donor, why):
                if self._fetcher.once.due(donor, asyncio.get_running_loop().time()):
                    self._log.info(
                        f"stopped copying the run's model from {donor.name}; this node asks other nodes for the "
                        f"{self._plan.left} of {len(self._model_buffer.layout.chunks)} parts of the model that are "
                        "still missing",
                        donor=donor,
                        why=why,
                        missing=self._plan.left,
                    )
            case FetchDone(donor):
                if not self._result.done():
                    self._result.set_result(donor)
            case FetchFailed() if self._mismatch:
                self._fail(SchemaMismatchError(self._mismatch))
            case FetchFailed(reasons):
                self._fail(StreamBrokenError("; ".join(f"{donor.name}: {why}" for donor, why in reasons)))

    def _fail(self, error: BaseException) -> None:
        """Make `run` raise this error."""
        if not self._result.done():
            self._result.set_exception(error)

    async def _ask(self, ask: AskChunks) -> None:
        """Fetch one range, and report the outcome to the plan."""
        schema = self._model_buffer.layout.schema
        digests = await self._own_digests(range(ask.first, ask.stop)) if self._has_own_values else b""
        count = ask.stop - ask.first
        request = FetchRequest(PROTOCOL_VERSION, self._fetcher.run_id, schema, ask.first, count, digests=digests)
        post, total = self._driver.post, 4 * self._model_buffer.layout.elements
        try:
            async with fetching(self._fetcher.transport, self._addresses[ask.donor], request, total) as answer:
                self._check_header(await answer.receive_header(), ask.donor)
                await self._receive(answer, ask)
        except WireError as error:
            if isinstance(error, RefusedError) and error.retry_after_ms:  # the donor serves other nodes first
                post(RequestRefused(ask.request, error.detail, error.retry_after_ms / 1000))
            else:
                post(AnswerInvalid(ask.request, describe_failure(error)))
        except TransportError as error:
            post(RequestBroke(ask.request, describe_failure(error)))
        else:
            post(RangeEnded(ask.request))
        finally:
            self._request_tasks.pop(ask.request, None)

    async def _own_digests(self, chunks: range) -> bytes:
        """Return the digests of this node's chunks. Scripts with the same seed have built the same weights."""
        digests = []
        for chunk in chunks:
            digests.append(digest_of(self._model_buffer.live_chunk(chunk)))
            await asyncio.sleep(0)  # many chunks must not delay answers to pings
        return b"".join(digests)

    async def _receive(self, answer: ChunkStream, ask: AskChunks) -> None:
        """Receive one range of chunks, and store each chunk that no other donor has sent meanwhile.

        There is no timeout here, because the plan cancels a request whose donor is silent for too long.
        """
        for index in range(ask.first, ask.stop):
            start, stop = self._model_buffer.layout.chunks[index]
            data = await answer.receive_chunk(index, 4 * (stop - start), or_none=self._has_own_values)
            values = np.frombuffer(data, np.float32)
            if not np.isfinite(values).all():
                raise PeerError("has NaN or infinity in its parameters")
            if not self._plan.wanted(ask.request):
                self._fetcher.metrics.chunk_refetched()
            elif values.size:
                self._store(index, values)
                self._fetcher.metrics.model_fetched(values.nbytes)
            self._driver.post(ChunkArrived(ask.request))
            await asyncio.sleep(0)  # many received chunks must not delay answers to pings
        await answer.receive_trailer()

    def _check_header(self, header: FetchHeader, donor: NodeId) -> None:
        """Raise an error if the donor refuses the request, or divides the model into other chunks than this node."""
        layout = self._model_buffer.layout
        offered = (header.chunk_count, header.chunk_bytes)
        # (0, 0): a refusal need not say which chunks the donor has
        if offered != (0, 0) and offered != (len(layout.chunks), layout.chunk_bytes):
            self._mismatch = (
                f"this node runs with --chunk-bytes {layout.chunk_bytes}, but {donor.name} with --chunk-bytes "
                f"{header.chunk_bytes}: set the same --chunk-bytes on all nodes"
            )
            raise PeerError("runs with another --chunk-bytes")
        if header.refusal is not None:
            raise RefusedError(header.refusal.detail, header.retry_after_ms)
        if offered == (0, 0):
            raise WireError("the peer does not say how many chunks it has")
        self._fetcher.on_stale(header.stale)


class _OtherTypesError(PeerError):
    """The peer has the requested tensors in other dtypes than the file's header states."""

    def __init__(self, tensors: list[WholeTensor]) -> None:
        super().__init__("has changed the dtypes of its tensors")
        self.tensors = tensors


class FrozenFetcher:
    """Copies frozen and constant tensors from peers, where their values differ from this node's."""

    def __init__(
        self,
        run_id: RunId,
        transport: Transport,
        peer_offers: PeerOffers,
        peers: Callable[[], Sequence[Member]],
        folder: Callable[[], Path],
    ) -> None:
        """Prepare to fetch into the folder that `folder` returns, where the trainer reads the file."""
        self._run_id = run_id
        self._transport = transport
        self._peer_offers = peer_offers
        self._peers = peers
        self._folder = folder
        self._log = EventLog("adopt")
        self._copies = RetryLog(self._log, LOG_AGAIN_S)
        self._begun: tuple[list[tuple[str, bytes]], list[WholeTensor]] = [], []
        """Digests and descriptions of the tensors in the file that a broken stream has left."""

    async def adopt(self, training: TrainerView, donor: NodeId) -> Path | None:
        """Fetch the frozen and constant tensors that differ on the peers; return their file, or None if none differ.

        `donor`, the peer that sent the rest of the model, is asked first. After a broken stream, the part of the file
        that has arrived is kept as long as the peers offer the same tensors.

        Raises `SchemaMismatchError` naming a tensor that only one of the two models has, or that cannot be converted,
        and `ModelMissingError` if no peer with the model is left.
        """
        ours, model_buffer = training.initial_digests, training.model_buffer
        if ours is None or model_buffer is None or not ours.tensors:
            return None
        self._begun = [], []
        while holders := self._holders():
            for peer in sorted(holders, key=lambda peer: peer.id != donor):  # the donor first
                different = await self._peer_offers.differing_tensors(peer, ours, model_buffer.layout, at_end=False)
                if different is None:
                    continue
                if not (theirs := different.tensors):
                    return None
                rest = training.frozen
                only_on_one_side = [name for name, digest in theirs.items() if not digest or name not in ours.tensors]
                if only_on_one_side or rest is None:
                    raise SchemaMismatchError(
                        f"this script's model does not fit that of {peer.name}: only one of the two models has "
                        f"{join_names(only_on_one_side) or 'certain frozen parameters'}. Start this node with a script "
                        "that creates the run's model, or with another --run to train this script's model in a new run"
                    )
                path = self._folder() / FETCHED_FILE
                own = {each.name: each for each in rest.tensors}
                request = FetchRequest(PROTOCOL_VERSION, self._run_id, model_buffer.layout.schema)
                try:
                    await self._fetch(peer, request, [own[name] for name in theirs], ours, different)
                except (TransportError, WireError) as error:
                    self._copies.failed(
                        asyncio.get_running_loop().time(),
                        f"could not copy frozen parameters and buffers from {peer.name}; this node needs these "
                        "tensors before it can train, and tries again",
                        peer=peer.id,
                        why=describe_failure(error),
                    )
                    continue
                self._copies.succeeded()
                samples = {sample.name: sample for sample in (*ours.samples, *different.samples)}
                training.initial_digests = FrozenDigests({**ours.tensors, **theirs}, tuple(samples.values()))
                self._log.info(
                    f"copied frozen parameters and buffers from {peer.name}",
                    donor=peer.id,
                    tensors=join_names(list(theirs)),
                )
                return path
            await asyncio.sleep(FROZEN_RETRY_S)  # poll: a peer does not announce that it can send the tensors
        raise ModelMissingError(
            "this node cannot start, because no running node has the run's frozen parameters: start a node that has "
            "trained this run, and then start this node again"
        )

    def _holders(self) -> list[Member]:
        """Return the peers with the model that can be called directly; if there are none, those behind a relay."""
        holders = [peer for peer in self._peers() if peer.phase in HOLDING]
        return [peer for peer in holders if not peer.outbound_only] or holders

    async def _fetch(
        self,
        peer: Member,
        request: FetchRequest,
        tensors: list[WholeTensor],
        ours: FrozenDigests,
        theirs: FrozenDigests,
    ) -> None:
        """Fetch the peer's values of these tensors of this node into a safetensors file, with the peer's dtypes.

        request: names the run and the model.
        """
        path, digests = self._folder() / FETCHED_FILE, list(theirs.tensors.items())

        def check(header: FetchHeader) -> None:
            sent = check_described(peer.name, tensors, header.tensors, ours.samples)
            if sent != self._begun[1]:
                raise _OtherTypesError(sent)

        async def fetch_as(expected: list[WholeTensor]) -> None:
            if self._begun != (digests, expected):
                self._begun = digests, expected
                await in_thread(partial(path.unlink, missing_ok=True))
            entries = [entry_of(each) for each in expected]
            head, total = encode_header(entries, {"format": "pt"}), sum(entry.size_bytes for entry in entries)
            named = replace(request, tensors=tuple(theirs.tensors))
            await fetch_file(self._transport, call_address(peer), named, path, total, head, check)

        try:
            await fetch_as(self._begun[1] if self._begun[0] == digests else tensors)
        except _OtherTypesError as other:  # the file begins with the dtypes, so it begins again
            await fetch_as(other.tensors)
