"""Copy frozen tensors from a peer, where its values differ from this node's, for scripts that join with `adopt_frozen`.

ask a peer for digests -> find the tensors that differ -> fetch them into one file, which the trainer reads

After a stream has broken, what that file has is kept as long as the peers have the same tensors.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from adpsgd_node.checkpoint.frozen_file import FrozenTensors, entry_of
from adpsgd_node.checkpoint.model_file import encode_header
from adpsgd_node.core.membership.member import HOLDING, Member
from adpsgd_node.core.relay.choice import call_address
from adpsgd_node.daemon.joining.file_transfer import fetch_file
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.daemon.joining.transfer import describe_failure
from adpsgd_node.daemon.model.training import TrainerView
from adpsgd_node.daemon.runtime.thread import in_thread
from adpsgd_node.errors import ModelMissingError, SchemaMismatchError, TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.net.transport import Transport
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.text import join_names
from adpsgd_node.wire.fetch import FetchRequest

FETCHED_FILE = "adopted.safetensors"
PAUSE_S = 0.5
LOG_AGAIN_S = 30.0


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
        self, peer: Member, model_buffer: ModelBuffer, frozen: FrozenTensors, names: tuple[str, ...], path: Path
    ) -> None:
        """Fetch these tensors from the peer into a safetensors file."""
        entries = {each.name: entry_of(each) for each in frozen.tensors if not each.exchanged}
        header = encode_header([entries[name] for name in names], {"format": "pt"})
        total = sum(entries[name].size_bytes for name in names)
        request = FetchRequest(PROTOCOL_VERSION, self._run_id, model_buffer.layout.schema, tensors=names)
        await fetch_file(self._transport, call_address(peer), request, path, total, header)
