"""Copy frozen tensors from a peer, where its values differ from this node's, for scripts that join with `adopt_frozen`.

ask a peer for digests -> find the tensors that differ -> fetch them into one file, which the trainer reads

After a stream has broken, only the tensors that are not complete in that file are asked for again.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import BinaryIO

from adpsgd_node.checkpoint.model_file import encode_header
from adpsgd_node.checkpoint.unexchanged_file import UnexchangedTensors
from adpsgd_node.checkpoint.unexchanged_reader import entry_of
from adpsgd_node.core.membership.member import HOLDING, Member
from adpsgd_node.core.relay.choice import call_address
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.daemon.joining.transfer import ChunkStream, fetching
from adpsgd_node.daemon.joining.transfer_failure import RefusedError, describe_failure
from adpsgd_node.daemon.model.training import TrainerView
from adpsgd_node.daemon.runtime.thread import clean_up, in_thread
from adpsgd_node.errors import ModelMissingError, SchemaMismatchError, TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.net.transport import Transport
from adpsgd_node.plane import Plane
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.text import join_names
from adpsgd_node.wire.fetch import FetchRequest

FETCHED_FILE = "adopted.safetensors"
SILENCE_S = 40.0
"""A peer that sends nothing for so long is given up: one part takes less time even at the smallest budget."""
PAUSE_S = 0.5
LOG_AGAIN_S = 30.0


class UnexchangedFetcher:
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
        ours, plane = training.initial_digests, training.plane
        if ours is None or plane is None or not ours.tensors:
            return None
        begun: list[tuple[str, bytes]] = []  # names and digests of the tensors in the file that a broken stream left
        while holders := self._holders():
            for peer in sorted(holders, key=lambda peer: peer.id != donor):  # the donor first
                theirs = await self._peer_offers.differing_tensors(peer, ours, plane.layout, at_end=False)
                if theirs is None:
                    continue
                if not theirs:
                    return None
                rest = training.unexchanged
                only_on_one_side = [name for name, digest in theirs.items() if not digest or name not in ours.tensors]
                if only_on_one_side or rest is None:
                    raise SchemaMismatchError(
                        f"this script's model does not fit that of {peer.name}: only one of the two models has "
                        f"{join_names(only_on_one_side) or 'certain frozen parameters'}. Start this node with a script "
                        "that creates the run's model, or with another --run to train this script's model in a new run"
                    )
                try:
                    path = await self._fetch(peer, plane, rest, list(theirs), resume=list(theirs.items()) == begun)
                except (TransportError, WireError) as error:
                    begun = list(theirs.items()) if isinstance(error, TransportError) else []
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
            await asyncio.sleep(PAUSE_S)  # a peer may have them soon, and does not announce it
        raise ModelMissingError(
            "this node cannot start, because no running node has the run's frozen parameters: start a node that has "
            "trained this run, and then start this node again"
        )

    def _holders(self) -> list[Member]:
        """Return the peers that have the model: those that can be called, or if there are none, the others."""
        holders = [peer for peer in self._peers() if peer.phase in HOLDING]
        return [peer for peer in holders if not peer.outbound_only] or [peer for peer in holders if peer.relays]

    async def _fetch(
        self, peer: Member, plane: Plane, unexchanged: UnexchangedTensors, names: Sequence[str], *, resume: bool
    ) -> Path:
        """Fetch these tensors from the peer into a file, and return its path. resume: keep those that it has whole."""
        entries = {each.name: entry_of(each) for each in unexchanged.tensors if not each.exchanged}
        header = encode_header([entries[name] for name in names], {"format": "pt"})
        *starts, end = accumulate((entries[name].size_bytes for name in names), initial=len(header))
        path = self._folder() / FETCHED_FILE
        file = await in_thread(lambda: path.open("ab" if resume else "wb"))
        try:
            if not file.tell():
                await in_thread(partial(file.write, header))
            first = bisect_right(starts, file.tell()) - 1  # the tensor in which the file ends
            await in_thread(partial(file.truncate, starts[first]))
            request = FetchRequest(PROTOCOL_VERSION, self._run_id, plane.layout.schema, tensors=tuple(names[first:]))
            async with fetching(self._transport, call_address(peer), request, SILENCE_S) as answer:
                await receive_parts(answer, end - starts[first], file)
            await in_thread(file.close)
        except BaseException:
            await clean_up(file.close)
            raise
        return path


async def receive_parts(answer: ChunkStream, total: int, file: BinaryIO, *, exact: bool = True) -> None:
    """Receive `total` bytes into a file; if not `exact`, at most so many. Raises `WireError` for any other answer."""
    header = await answer.receive_header()
    if header.refusal is not None:
        raise RefusedError(header.refusal.detail, header.retry_after_ms)
    count = -(-total // header.chunk_bytes) if header.chunk_bytes else -1
    if header.chunk_count > count or (exact and header.chunk_count != count):
        raise WireError(
            f"the peer announced {header.chunk_count} parts of {header.chunk_bytes} bytes, which do not fit {total} "
            "bytes"
        )
    for index in range(header.chunk_count):
        size = min(header.chunk_bytes, total - index * header.chunk_bytes)
        last = not exact and index == header.chunk_count - 1  # only this part may be shorter than expected
        await in_thread(partial(file.write, await answer.receive_chunk(index, size, or_less=last)))
    await answer.receive_trailer()
