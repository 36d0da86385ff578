"""Ask the live peers whether they have the run's model, or a checkpoint of it.

A peer's answer is its *offer*. The same call compares digests of the frozen and constant tensors: exchanges do not
average these tensors, so nodes that differ in them would train different models. Where the digests differ, a
further call fetches samples of the values, as a difference in precision alone does no harm.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.joining.adoption import Offer, RunProgress
from adpsgd_node.core.joining.precision import differing_values
from adpsgd_node.core.joining.run_data import RunData
from adpsgd_node.core.joining.setup import Setup
from adpsgd_node.core.membership.member import Member
from adpsgd_node.core.membership.packet import RefusalReason
from adpsgd_node.core.relay import call_address
from adpsgd_node.core.run.best import Best
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.core.tensor import MISMATCH_ADVICE, FrozenDigests
from adpsgd_node.errors import RunMismatchError, SchemaMismatchError, TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import Layout
from adpsgd_node.model_buffer.layout import describe_difference
from adpsgd_node.net.transport import Method, Transport
from adpsgd_node.text import join_names
from adpsgd_node.wire.model import (
    MAX_LISTED_TENSORS,
    OfferRequest,
    OfferResponse,
    decode_offer_response,
    encode_offer_request,
)

OFFER_TIMEOUT_S = 3.0
RELAYED_OFFER_TIMEOUT_S = 10.0
"""Timeout for a peer that is called through a relay. It is longer, as both nodes must first connect to the relay."""
SAMPLES_TIMEOUT_S = 20.0
"""Timeout for an answer with samples, which has almost a megabyte for a large quantized model."""
MAX_ASKED = 16
"""Most peers that are asked at once. Further groups are asked, in random order, until a peer has the model."""


@dataclass(frozen=True, slots=True)
class PeerOffers:
    """The client side of `Model/Offer`."""

    identity: NodeId
    run_id: RunId
    terms: TrainingTerms
    transport: Transport
    """Also carries calls to addresses behind a relay."""
    rng: random.Random
    run: Run
    """The state of the run as this node knows it; answers of peers add to it."""
    joining_nodes: Callable[[], frozenset[NodeId]] = frozenset
    """Returns the nodes that have asked this node for an offer since the last call."""
    initial_digests: Callable[[], FrozenDigests | None] = lambda: None
    """Returns the digests of this node's frozen and constant tensors, which must be equal on all nodes."""
    adopt_frozen: Callable[[], bool] = lambda: False
    """Returns whether this node copies frozen and constant tensors that differ, instead of failing with an error."""
    data: RunData = field(default_factory=RunData)
    """Compares this node's training data with the run's."""
    check_setup: Callable[[Setup], None] = lambda _: None
    """Raises `SchemaMismatchError` if this node cannot share a later training with a peer that has these settings."""
    without_seeds: set[NodeId] = field(default_factory=set)
    """The peers that have answered that they were started without seeds."""

    async def ask(self, members: Sequence[Member], layout: Layout) -> tuple[list[Offer], list[NodeId]]:
        """Ask the members for offers; return the offers, and the members that were asked and gave no usable answer.

        Once a member has the model, the remaining members are not asked. Raises `SchemaMismatchError` or
        `RunMismatchError` if the run trains another model, and `DataMismatchError` if it has other data.
        """
        order = self.rng.sample(members, len(members))
        offers: list[Offer] = []
        silent: list[NodeId] = []
        for at in range(0, len(order), MAX_ASKED):
            asked = order[at : at + MAX_ASKED]
            answers = await asyncio.gather(*(self._ask(member, layout) for member in asked))
            offers += [offer for offer in answers if offer is not None]
            silent += [member.id for member, answer in zip(asked, answers, strict=True) if answer is None]
            if any(offer.has_model for offer in offers):
                break
        return offers, silent

    async def differing_tensors(
        self, member: Member, ours: FrozenDigests, layout: Layout, *, at_end: bool
    ) -> FrozenDigests | None:
        """Return a peer's digests and samples of the frozen and constant tensors that differ in more than precision.

        The digest b"" means that the peer has no such tensor. Returns None if the peer cannot be asked, or has no
        model. With `at_end`, the values after the last step are compared, otherwise the values that the scripts began
        with.
        """
        # An outbound-only peer waits at a relay only while joining nodes may need it, so do not call it at the end.
        unasked = member.outbound_only and at_end
        response = None if unasked else await self._call(member, layout, ours, at_end=at_end, wants_samples=True)
        if response is None or not response.has_model:
            return None
        if response.compared in (b"", ours.digest):
            return FrozenDigests()
        theirs = response.compared_tensors
        if (
            len(theirs) == MAX_LISTED_TENSORS
        ):  # the peer may have more tensors than it lists: ignore those missing there
            ours = FrozenDigests(
                {name: digest for name, digest in ours.tensors.items() if name in theirs}, ours.samples
            )
        found = {
            name: theirs.get(name, b"") for name in differing_values(ours, FrozenDigests(theirs, response.samples))
        }
        return FrozenDigests(found, tuple(sample for sample in response.samples if sample.name in found))

    async def hand_over(self, member: Member, layout: Layout, best: Best) -> OfferResponse | None:
        """Ask a peer to keep the model of an evaluation; return its response, or None if it does not answer."""
        # With `at_end`, the peer does not take this node for one that joins.
        return await self._call(member, layout, None, at_end=True, hand_over=best)

    async def _ask(self, member: Member, layout: Layout) -> Offer | None:
        """Return a peer's offer; None if the peer does not answer, or has a model from before a reset of the run."""
        own_digests = self.initial_digests()
        response = await self._call(member, layout, own_digests, at_end=False)
        if response is None:
            return None  # membership finds out whether the peer is dead; it is asked again
        self._check(response, layout)
        if response.without_seeds:
            self.without_seeds.add(response.source)
        if (
            response.has_model
            and own_digests is not None
            and not await self._compare(member, layout, response, own_digests)
        ):
            return None
        self.run.hear(response.run)
        if response.run.generation < self.run.state.generation:
            # The peer has not heard that the run was reset, so its model and checkpoint do not count. One with a model
            # is asked again: it will hear of the reset by gossip, and discard both.
            return None if response.has_model else Offer(response.source, response.phase, has_model=False)
        if response.has_model:
            self.check_setup(response.setup)
            self.data.meet(response.source.name, response.data_sums)
        checkpoint = (
            RunProgress(response.checkpoint_samples, response.checkpoint_steps) if response.has_checkpoint else None
        )
        return Offer(response.source, response.phase, response.has_model, checkpoint, response.trained_samples)

    async def _call(
        self,
        member: Member,
        layout: Layout,
        compared: FrozenDigests | None,
        *,
        at_end: bool,
        wants_samples: bool = False,
        hand_over: Best | None = None,
    ) -> OfferResponse | None:
        """Call `Model/Offer` on a peer; return its response, or None if that peer does not answer.

        `compared` has this node's digests. For `at_end`, see `differing_tensors`.
        """
        request = OfferRequest(
            protocol=PROTOCOL_VERSION,
            run_id=self.run_id,
            schema=layout.schema,
            source=self.identity,
            terms=self.terms,
            compared=compared.digest if compared else b"",
            at_end=at_end,
            wants_samples=wants_samples,
            hand_over=hand_over,
        )
        try:
            timeout_s = RELAYED_OFFER_TIMEOUT_S if member.outbound_only else OFFER_TIMEOUT_S
            timeout_s = SAMPLES_TIMEOUT_S if wants_samples else timeout_s
            data = await self.transport.call(
                call_address(member), Method.OFFER, encode_offer_request(request), timeout_s=timeout_s
            )
            response = decode_offer_response(data)
        except (TransportError, WireError):  # the peer is gone, or not up yet
            return None
        return response if response.source == member.id else None  # otherwise another node has this address now

    async def _compare(
        self, member: Member, layout: Layout, response: OfferResponse, own_digests: FrozenDigests
    ) -> bool:
        """Raise `SchemaMismatchError` if a peer's frozen and constant tensors differ, unless this node copies them.

        Returns False if the peer has to be asked again, as it has not sent its samples.
        """
        peer = response.source
        if response.compared in (b"", own_digests.digest) or self.adopt_frozen():
            return True
        different = await self.differing_tensors(member, own_digests, layout, at_end=False)
        if different is None or not different.tensors:
            return different is not None
        raise SchemaMismatchError(
            f"this script's model and that of {peer.name} have different values in "
            f"{name_differences(own_digests, different)}: these tensors are not averaged between nodes, so the "
            f"nodes would train two different models; {MISMATCH_ADVICE}"
        )

    def _check(self, response: OfferResponse, layout: Layout) -> None:
        """Raise an error if the peer's refusal is final, because the peer has another run or another model."""
        refusal = response.refusal
        if refusal is None:
            return
        if refusal.reason is not RefusalReason.SCHEMA:
            raise RunMismatchError(f"{response.source.name} refuses this node: {refusal.detail}")
        if response.has_model:
            ours = [placement.spec for placement in layout.placements]
            raise SchemaMismatchError(
                f"the run {self.run_id!r} trains another model than this script: compared with "
                f"{response.source.name}, {describe_difference(ours, response.tensors)}. Start this node with a "
                "script that creates the run's model, or with another --run to train this script's model in a new run"
            )


def name_differences(ours: FrozenDigests, different: FrozenDigests) -> str:
    """Return the names of the tensors in a result of `differing_tensors`, with both dtypes where these differ."""
    own, theirs = ({sample.name: sample.dtype for sample in each.samples} for each in (ours, different))
    both = {
        name: f" ({own[name]} here, {dtype} there)" for name, dtype in theirs.items() if own.get(name, dtype) != dtype
    }
    return join_names([name + both.get(name, "") for name in different.tensors])
