"""Drive the membership protocol of one node, with numbers for time."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any

from adpsgd_node.core.membership import (
    Identity,
    JoinResponse,
    Member,
    MembershipConfig,
    MemberState,
    Packet,
    Phase,
    Refusal,
    Swim,
)
from adpsgd_node.core.membership.event import Effect, JoinAnswered, PacketReceived, SendPacket
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId

RUN = RunId("run")


def member(
    name: str, state: MemberState = MemberState.ALIVE, incarnation: int = 0, boot: int = 1, **fields: Any
) -> Member:
    return Member(NodeId(name, boot), Address(f"{name}:1"), incarnation, state, Phase.IDLE, **fields)


def suspect(name: str, by: str) -> Member:
    return member(name, MemberState.SUSPECT, suspected_by=by)


def packet(source: Member, *updates: Member, run_id: RunId = RUN, **fields: Any) -> PacketReceived:
    return PacketReceived(Packet(protocol=PROTOCOL_VERSION, run_id=run_id, source=source, updates=updates, **fields))


def answered(by: str, *members: Member, refusal: Refusal | None = None) -> JoinAnswered:
    return JoinAnswered(Address(f"{by}:1"), JoinResponse(refusal=refusal, source=member(by), members=members))


def sent(effects: Iterable[Effect]) -> list[SendPacket]:
    return [effect for effect in effects if isinstance(effect, SendPacket)]


def swim(
    config: MembershipConfig | None = None, *, own: Member | None = None, knows: Iterable[str] = (), **options: Any
) -> Swim:
    """Return the node `own` (by default "a"), started at time 0, after a packet from each of those it `knows`."""
    own = own or member("a")
    identity = Identity(id=own.id, address=own.address, run_id=RUN, outbound_only=own.outbound_only)
    machine = Swim(identity, config or MembershipConfig(), random.Random(1), **options)
    machine.start(0.0)
    for name in knows:
        machine.handle(packet(member(name)), 0.0)
    return machine


def state(machine: Swim, name: str) -> MemberState:
    return next(known.state for known in machine.members() if known.name == name)
