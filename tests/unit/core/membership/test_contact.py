from __future__ import annotations

import random

from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.contact import Contact, Contacts, SelfReport
from adpsgd_node.core.membership.event import PacketReceived, Reported, SendPacket
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.membership.packet import Packet, Ping
from adpsgd_node.core.membership.roster import Identity
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.ids import Address, NodeId, RunId

OWN, PEER, THIRD = NodeId("a", 1), NodeId("b", 1), NodeId("c", 1)


def machine() -> Swim:
    identity = Identity(id=OWN, address=Address("a:1"), run_id=RunId("run"))
    return Swim(identity, MembershipConfig(), random.Random(1))


def member(node: NodeId, state: MemberState = MemberState.ALIVE) -> Member:
    return Member(node, Address(f"{node.name}:1"), 0, state, Phase.TRAINING)


def packet(report: SelfReport | None, run: str = "run") -> Packet:
    updates = (member(THIRD, MemberState.DEAD),)
    return Packet(protocol=1, run_id=RunId(run), source=member(PEER), updates=updates, body=Ping(1, OWN), report=report)


def test_report_of_the_sender_is_kept_with_its_time_and_says_nothing_of_others() -> None:
    swim, report = machine(), SelfReport(device="GPU")
    swim.handle(PacketReceived(packet(report)), 5.0)
    assert swim.contacts.of(PEER) == Contact(5.0, report)
    assert swim.contacts.of(THIRD) is None


def test_sender_of_another_run_was_not_heard() -> None:
    swim = machine()
    swim.handle(PacketReceived(packet(SelfReport(), run="other")), 5.0)
    assert swim.contacts.of(PEER) is None


def test_own_report_goes_with_every_packet() -> None:
    swim, report = machine(), SelfReport(loss=0.5)
    swim.handle(Reported(report), 1.0)
    sent = [effect for effect in swim.handle(PacketReceived(packet(None)), 2.0) if isinstance(effect, SendPacket)]
    assert sent
    assert all(effect.packet.report == report for effect in sent)


def test_member_is_gone_since_it_was_heard_to_be() -> None:
    swim = machine()
    swim.handle(PacketReceived(packet(None)), 5.0)
    assert swim.gone_since("b") is None
    dead = Packet(protocol=1, run_id=RunId("run"), source=member(THIRD), updates=(member(PEER, MemberState.DEAD),))
    swim.handle(PacketReceived(dead), 7.0)
    assert swim.gone_since("b") == 7.0


def test_one_that_was_silent_for_longest_makes_room() -> None:
    contacts = Contacts(limit=2)
    for at, node in enumerate((OWN, PEER, OWN, THIRD)):
        contacts.note(node, None, float(at))
    assert contacts.of(PEER) is None
    assert contacts.of(OWN) == Contact(2.0, None)
