"""Decide where a node's first parameters come from: a peer, a checkpoint or its own initialization.

A node whose script has announced its model asks all live peers directly. `decide` then chooses:

1. If a peer has the live model, the node copies it, even if the node has a checkpoint.
2. Otherwise the node with the newest checkpoint continues from it. The others wait, and copy its model. Nodes that
   nobody can call take part in this only with a checkpoint that has more samples than those of all other nodes.
3. Without any checkpoint, the node with the smallest name of those that are asking starts the run with its own initial
   parameters. But if the run is known to have been trained, nodes wait for one that has its model, and finally fail
   with an error that names it.

Only one node starts the run among nodes that know each other: a node asks only after it has begun to answer such
questions itself, so of two nodes that ask each other at least one sees the other. If a peer that had not begun then has
asked this node since, this node asks all peers again. A live peer that does not answer may have the model or may be
starting the run, so it is waited for until it answers or membership declares it dead.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from adpsgd_node.core.membership.member import Member, Phase
from adpsgd_node.core.run.run_state import RunState
from adpsgd_node.ids import NodeId

STARTING = frozenset({Phase.JOINING, Phase.IDLE, Phase.INITIALIZING})
"""Phases of a node that has no model yet and may still start the run."""
MUCH_MORE = 2
"""Factor by which a later start of a run must have trained more than an earlier one for its model to be kept. It is
above 1, as one message may show only a part of the earlier start's samples."""


@dataclass(frozen=True, slots=True, order=True)
class RunProgress:
    """Progress of the run when a checkpoint was written. The larger value is the newer checkpoint."""

    samples: int
    steps: int


@dataclass(frozen=True, slots=True)
class Offer:
    """A live peer's answer to the question whether it has the model."""

    node: NodeId
    phase: Phase
    has_model: bool
    checkpoint: RunProgress | None = None
    """Progress of its newest checkpoint of this run; None if it has none, or has the live model."""
    trained_samples: int = 0
    """Samples of the run that its live model has seen."""

    @property
    def can_send(self) -> bool:
        """Whether other nodes may copy the model from this one."""
        return self.has_model and self.phase not in (Phase.POISONED, Phase.DRAINING)


@dataclass(frozen=True, slots=True, kw_only=True)
class Asker:
    """The node that looks for its first parameters, and what it knows."""

    node: NodeId
    checkpoint: RunProgress | None = None
    missing: tuple[str, ...] = ()
    """Members that are listed in its own checkpoint and have not been seen yet: they may have a newer one."""
    patient: bool = True
    """Whether there is still time to wait for those members, and for nodes that have a newer checkpoint but no script
    yet."""
    outbound_only: bool = False
    """Others could copy its model only through a relay, so it leaves starting the run to them while any is alive."""
    ahead: bool = False
    """Whether its checkpoint has more samples than those of all nodes that can be called. It may then start the run
    even if it is outbound-only, as that training would otherwise be lost."""
    out_of_reach: tuple[Member, ...] = ()
    """Live outbound-only members that have the model. Unless one of them has sent an offer, it cannot be copied."""
    samples_elsewhere: int = 0
    """Samples of the run that other nodes have trained: one of them may still have the model, unseen by this node."""
    run_has_checkpoint: bool = False
    """Whether any node has, or had, a checkpoint of the run."""


@dataclass(frozen=True, slots=True)
class Adopt:
    donors: tuple[NodeId, ...]
    """All peers that have the model, in random order."""


@dataclass(frozen=True, slots=True)
class StartRun:
    """Start the run from this node's checkpoint, or from its own initial parameters."""

    from_checkpoint: bool = False


@dataclass(frozen=True, slots=True)
class Wait:
    whom: str
    why: str


@dataclass(frozen=True, slots=True)
class ModelMissing:
    """No live node has the model of this run, which was trained before. A new model must not pass for its result."""


Decision = Adopt | StartRun | ModelMissing | Wait


def decide(own: Asker, offers: Sequence[Offer], silent: Sequence[NodeId], rng: random.Random) -> Decision:
    """Decide from the answers of live peers (`offers`) and the live peers that did not answer (`silent`)."""
    if donors := [offer.node for offer in offers if offer.can_send]:
        return Adopt(tuple(rng.sample(donors, len(donors))))
    if silent:
        node = min(silent)
        return Wait(node.name, f"{node.name} may have the model, but does not answer yet")
    if leaving := [offer.node for offer in offers if offer.has_model and offer.phase is Phase.DRAINING]:
        node = min(leaving)
        return Wait(node.name, f"{node.name} has the model, but is leaving the run")
    if own.outbound_only and offers and not own.ahead:
        why = f"{own.node.name} is --outbound-only, so another node must start the run"
        return Wait(min(offer.node for offer in offers).name, why)
    holders = {
        offer.node: offer.checkpoint
        for offer in offers
        if offer.checkpoint is not None
        # an idle node has no script yet, so it is waited for only while there is time
        and (offer.phase in (Phase.INITIALIZING, Phase.JOINING) or (own.patient and offer.phase in STARTING))
    }
    if own.checkpoint is not None:
        holders[own.node] = own.checkpoint
    if holders:
        return _choose_newest_checkpoint(own, holders)
    if own.out_of_reach:  # starting over would average a new model with theirs, and lose what they have learned
        member = min(own.out_of_reach, key=lambda member: member.id)
        why = (
            f"{member.name} has the model, but cannot be called (--outbound-only); check its network connection, or "
            f"restart {member.name} to start over"
        )
        return Wait(member.name, why)
    joining = [offer.node for offer in offers if offer.phase is Phase.JOINING]
    if joining and own.patient:  # it admitted this node, and may still find the run that it belonged to
        node = min(joining)
        return Wait(node.name, f"{node.name} is still looking for the run at its own seeds")
    if (own.samples_elsewhere or own.run_has_checkpoint) and own.patient:
        return Wait("earlier nodes of this run", "they have trained its model, and may still start or reconnect")
    if own.run_has_checkpoint:
        return ModelMissing()
    founder = min([own.node, *(offer.node for offer in offers if offer.phase is Phase.INITIALIZING)])
    if founder == own.node:
        return StartRun()
    return Wait(founder.name, f"{founder.name} starts the run with its own initial parameters")


def _choose_newest_checkpoint(own: Asker, holders: dict[NodeId, RunProgress]) -> StartRun | Wait:
    """Return `StartRun` if this node has the newest checkpoint, else `Wait` for the node that has it.

    Newest means the most samples, then the most steps, then the smallest name.
    """
    newest = max(holders.values())
    holder = min(node for node, standing in holders.items() if standing == newest)
    if holder != own.node:
        return Wait(holder.name, f"{holder.name} has the newest checkpoint, written after {newest.samples} samples")
    if own.missing and own.patient:
        name = min(own.missing)
        return Wait(name, f"{name} was a member when {own.node.name} wrote its checkpoint, and may have a newer one")
    return StartRun(from_checkpoint=True)


def is_other_start(own: RunState, theirs: RunState) -> bool:
    """Return whether a run with the state `theirs` was started separately from `own`, and not by a reset of it.

    Nodes that have been in contact agree on when the run began. A lower generation that began earlier is the run from
    before a reset, which gives way. One that began later comes from a machine that has never heard of that reset.
    """
    if not (own.begun_ms and theirs.begun_ms) or theirs.generation > own.generation:
        return False
    return theirs.begun_ms > own.begun_ms if theirs.generation < own.generation else theirs.begun_ms != own.begun_ms


def is_earlier_start(theirs: RunState, own: RunState) -> bool:
    """Return whether `theirs` is of a run that was started separately, and before `own`."""
    return theirs.generation == own.generation and 0 < theirs.begun_ms < own.begun_ms
