"""Fetch the run's parameters from several peers (donors) at once: the I/O around `core.fetch`.

Copy frozen tensors from a peer, where its values differ from this node's, for scripts that join with `adopt_frozen`.

ask a peer for digests -> find the tensors that differ -> fetch them into one file, which the trainer reads

After a stream has broken, what that file has is kept as long as the peers have the same tensors.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np

from adpsgd_node.checkpoint.frozen_file import FrozenTensors, entry_of
from adpsgd_node.checkpoint.model_file import encode_header
from adpsgd_node.core.age import StalePeers
from adpsgd_node.core.fetch import (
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
from adpsgd_node.daemon.config.settings import MIN_DONOR_BYTES_PER_S, JoiningConfig
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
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
from adpsgd_node.net.transport import Transport
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.text import join_names
from adpsgd_node.wire.model import FetchHeader, FetchRequest

SILENCE_S = 10.0
"""A donor that sends nothing for so long, plus the time of one chunk at `SLOWEST_BYTES_PER_S`, is dropped."""
RELAYED_SILENCE_S = 60.0
"""The same for an outbound-only donor: there is no other, and its connection may come back."""
RELAYED_PAUSE_S = 2 * PAUSE_S
"""Shortest pause before an outbound-only donor is asked again: it may need so long to wait at a relay again."""
SLOWEST_BYTES_PER_S = MIN_DONOR_BYTES_PER_S / 4
"""The part of the smallest budget that one joining node gets while others fetch too."""
LOG_AGAIN_S = 30.0
"""A fetch that fails is repeated until it succeeds; the log names each donor at most this often."""
MAX_DONORS = 64
"""Most donors considered for one fetch; they are tried in the order given."""

Store = Callable[[int, Vector], None]

FETCHED_FILE = "adopted.safetensors"
FROZEN_RETRY_S = 0.5


@dataclass(slots=True)
class Fetcher:
    """The client side of a fetch."""

    run_id: RunId
    transport: Transport
    config: JoiningConfig
    metrics: Metrics
    rng: random.Random
    on_stale: Callable[[StalePeers], None] = lambda _: None
    """Gets the peers that a donor finds stale."""
    once: OncePer = field(default_factory=lambda: OncePer(LOG_AGAIN_S))

    async def fetch(self, donors: Sequence[Member], model_buffer: ModelBuffer, store: Store | None = None) -> NodeId:
        """Fill `model_buffer.live` with chunks of the donors' parameters; return the donor that sent most of them.

        Donors are tried in the order given, so that order should be random. store: gets each chunk instead of `live`.

        The result is no snapshot of any one node. The donors go on training and exchanging, so the chunks are of
        different moments and of different nodes. AD-PSGD tolerates this: the stream of a single donor mixes moments as
        well, and donors differ by their consensus distance, within which all nodes' parameters move anyway. The first
        exchanges bring the joining node closer to the others. Yet it is no exact copy: compared bit by bit it differs
        from a donor unless the run stands still, and statistics that belong together (of a BatchNorm layer) may come
        from two nodes when a chunk boundary separates them.

        Raises `StreamBrokenError`, naming each donor and the reason, when no donor is left, and `SchemaMismatchError`
        when the donors divide the model into other chunks. `model_buffer.live` may then hold some of their chunks.
        """
        return await _Fetch(self, donors[:MAX_DONORS], model_buffer, store).run()


class _Fetch:
    """One fetch: a task for each range that is being fetched; all tasks have ended when `run` returns."""

    def __init__(
        self, fetcher: Fetcher, donors: Sequence[Member], model_buffer: ModelBuffer, store: Store | None
    ) -> None:
        relayed = all(donor.outbound_only for donor in donors)
        silence_s = (
            RELAYED_SILENCE_S if relayed else SILENCE_S
        ) + model_buffer.layout.chunk_bytes / SLOWEST_BYTES_PER_S
        config = FetchConfig(donors=fetcher.config.donors, silence_s=silence_s)
        if relayed:
            config = replace(config, stall_s=silence_s, pause_min_s=RELAYED_PAUSE_S)
        self._fetcher = fetcher
        self._model_buffer = model_buffer
        self._store = store or (lambda chunk, values: np.copyto(model_buffer.live_chunk(chunk), values))
        self._plan = FetchPlan(len(model_buffer.layout.chunks), [donor.id for donor in donors], config, fetcher.rng)
        self._addresses = {donor.id: call_address(donor) for donor in donors}
        self._log = EventLog("fetch")
        self._driver: Driver[FetchEvent, FetchEffect] = Driver(self._plan, self._execute)
        self._tasks = Tasks(lambda _, error: self._fail(error))
        self._request_tasks: dict[int, asyncio.Task[None]] = {}
        """The task of each running request, by the request's number."""
        self._result: asyncio.Future[NodeId] = asyncio.get_running_loop().create_future()
        self._mismatch = ""
        """Why a donor's chunks do not fit this node's; empty: all donors asked so far have the same chunks."""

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
                    self._log.warning(
                        f"stopped copying the run's model from {donor.name}; this node asks other nodes for the "
                        f"{self._plan.left} of {len(self._model_buffer.layout.chunks)} parts of the model that are still "
                        "missing",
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
        request = FetchRequest(PROTOCOL_VERSION, self._fetcher.run_id, schema, ask.first, ask.stop - ask.first)
        post = self._driver.post
        try:
            async with fetching(self._fetcher.transport, self._addresses[ask.donor], request) as answer:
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

    async def _receive(self, answer: ChunkStream, ask: AskChunks) -> None:
        """Receive one range, and copy those chunks to the model buffer that no other donor has sent meanwhile.

        The plan's deadlines end a wait that is too long.
        """
        for index in range(ask.first, ask.stop):
            start, stop = self._model_buffer.layout.chunks[index]
            values = np.frombuffer(await answer.receive_chunk(index, 4 * (stop - start)), np.float32)
            if not np.isfinite(values).all():
                raise PeerError("has NaN or infinity in its parameters")
            if self._plan.wanted(ask.request):
                self._store(index, values)
                self._fetcher.metrics.model_fetched(values.nbytes)
            else:
                self._fetcher.metrics.chunk_refetched()
            self._driver.post(ChunkArrived(ask.request))
            await asyncio.sleep(0)  # many received chunks must not delay answers to pings
        await answer.receive_trailer()

    def _check_header(self, header: FetchHeader, donor: NodeId) -> None:
        """Raise an error unless the donor sends the requested chunks, and has the same chunks as this node."""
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


class FrozenFetcher:
    """Copies frozen parameters and buffers from peers."""

    def __init__(
        self,
        run_id: RunId,
        transport: Transport,
        peer_offers: PeerOffers,
        peers: Callable[[], Sequence[Member]],
        folder: Callable[[], Path],
    ) -> None:
        """`folder`: where the trainer looks for the file with the tensors."""
        self._run_id = run_id
        self._transport = transport
        self._peer_offers = peer_offers
        self._peers = peers
        self._folder = folder
        self._log = EventLog("adopt")
        self._once = OncePer(LOG_AGAIN_S)

    async def adopt(self, training: TrainerView, donor: NodeId) -> Path | None:
        """Fetch the frozen parameters and buffers that differ on the peers; return the file, or None if none differ.

        The peer that sent the other parameters, `donor`, is asked first. Raises `SchemaMismatchError` naming a tensor
        that only one of the two models has, and `ModelMissingError` when no peer is left that holds the model.
        """
        ours, model_buffer = training.initial_digests, training.model_buffer
        if ours is None or model_buffer is None or not ours.tensors:
            return None
        begun: list[tuple[str, bytes]] = []  # names and digests of the tensors in the file that a broken stream left
        while holders := self._holders():
            for peer in sorted(holders, key=lambda peer: peer.id != donor):  # the donor first
                theirs = await self._peer_offers.differing_tensors(peer, ours, model_buffer.layout, at_end=False)
                if theirs is None:
                    continue
                if not theirs:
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
                if begun != list(theirs.items()):
                    begun = list(theirs.items())
                    await in_thread(partial(path.unlink, missing_ok=True))
                try:
                    await self._fetch(peer, model_buffer, rest, tuple(theirs), path)
                except (TransportError, WireError) as error:
                    if self._once.due(peer.id, asyncio.get_running_loop().time()):
                        self._log.warning(
                            f"could not copy frozen parameters and buffers from {peer.name}; this node needs these "
                            "tensors before it can train, and tries again",
                            peer=peer.id,
                            why=describe_failure(error),
                        )
                    continue
                training.initial_digests = replace(ours, tensors={**ours.tensors, **theirs})
                self._log.info(
                    f"copied frozen parameters and buffers from {peer.name}",
                    donor=peer.id,
                    tensors=join_names(list(theirs)),
                )
                return path
            await asyncio.sleep(FROZEN_RETRY_S)  # a peer may have them soon, and does not announce it
        raise ModelMissingError(
            "this node cannot start, because no running node has the run's frozen parameters: start a node that has "
            "trained this run, and then start this node again"
        )

    def _holders(self) -> list[Member]:
        """Return the peers that have the model: those that can be called, or if there are none, the others."""
        holders = [peer for peer in self._peers() if peer.phase in HOLDING]
        return [peer for peer in holders if not peer.outbound_only] or [peer for peer in holders if peer.relays]

    async def _fetch(
        self, peer: Member, model_buffer: ModelBuffer, frozen: FrozenTensors, names: tuple[str, ...], path: Path
    ) -> None:
        """Fetch these tensors from the peer into a safetensors file."""
        entries = {each.name: entry_of(each) for each in frozen.tensors if not each.exchanged}
        header = encode_header([entries[name] for name in names], {"format": "pt"})
        total = sum(entries[name].size_bytes for name in names)
        request = FetchRequest(PROTOCOL_VERSION, self._run_id, model_buffer.layout.schema, tensors=names)
        await fetch_file(self._transport, call_address(peer), request, path, total, header)
