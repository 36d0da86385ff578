"""Members that nobody can dial: who judges them, by what, and what waits for them."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

from adpsgd_node.core.membership import MembershipConfig, MemberState, Packet, Swim
from adpsgd_node.core.membership.event import Effect, Leave, MemberChanged, SendPacket
from adpsgd_node.core.membership.monitor import MAX_MAILBOXES, MAX_QUEUED_PACKETS, Mailboxes, monitors_of, silence_s
from adpsgd_node.core.membership.packet import Ack, Ping, PingRequest
from adpsgd_node.core.membership.roster import MONITORS
from adpsgd_node.ids import Address, NodeId
from support.swim_driver import member, packet, sent, state, swim

CONFIG = MembershipConfig()
HIDDEN = replace(member("hidden", outbound_only=True), address=Address("127.0.0.1:7400"))


def pass_time(node: Swim, until: float, *, answer: bool = True) -> list[tuple[float, Effect]]:
    """Let time pass; whoever is pinged answers."""
    told: list[tuple[float, Effect]] = []
    while (due := node.deadline()) is not None and due <= until:
        effects = node.expire(due)
        told += [(due, effect) for effect in effects]
        for effect in effects:
            if answer and isinstance(effect, SendPacket) and isinstance(effect.packet.body, Ping):
                node.handle(packet(member(effect.to.name), body=Ack(effect.packet.body.sequence)), due)
    return told


def test_monitors_are_the_same_whoever_works_them_out_and_few_change() -> None:
    names = [f"n{number}" for number in range(50)]
    before = {name: monitors_of(name, names) for name in map(str, range(200))}
    assert all(len(set(monitors)) == MONITORS for monitors in before.values())
    assert before == {name: monitors_of(name, list(reversed(names))) for name in before}
    assert len({tuple(monitors) for monitors in before.values()}) > 100, "the load falls on a few"
    moved = sum(monitors_of(name, names[1:]) != monitors for name, monitors in before.items())
    assert moved == sum("n0" in monitors for monitors in before.values())


def test_nobody_dials_an_outbound_only_member() -> None:
    node = swim(knows="bc")
    node.handle(packet(HIDDEN), 0.0)
    effects = [effect for _, effect in pass_time(node, 60.0)]
    asked_for_it = packet(member("b"), body=PingRequest(5, HIDDEN.id, HIDDEN.address))
    for event in (asked_for_it, packet(HIDDEN, body=Ping(7, NodeId("a", 1))), Leave()):
        effects += node.handle(event, 60.0)
    assert HIDDEN.id not in {each.to for each in sent(effects)}


def test_answer_to_its_ping_is_handed_out_with_the_call_that_brought_it() -> None:
    node = swim()
    assert node.handle(packet(HIDDEN, body=Ping(7, NodeId("a", 1))), 0.0) == (MemberChanged(HIDDEN, None),)
    [answer] = node.collect(HIDDEN.id)
    assert answer.body == Ack(7)
    assert node.collect(HIDDEN.id) == ()


def test_one_that_leaves_is_told_to_those_that_call_it_before_it_may_end() -> None:
    node = swim(knows="b")
    for other in (HIDDEN, member("other", outbound_only=True)):
        node.handle(packet(other), 0.0)
    node.handle(Leave(), 1.0)
    assert node.uninformed_count == 2
    node.handle(packet(HIDDEN, body=Ping(7, NodeId("a", 1))), 1.5)
    for letter in node.collect(HIDDEN.id):
        assert letter.source.state is MemberState.LEFT
    assert node.uninformed_count == 1
    node.collect(NodeId("nobody", 1))
    assert node.uninformed_count == 1


def test_one_that_many_others_monitor_is_not_waited_for() -> None:
    names = [f"b{number}" for number in range(50)]
    node = swim(knows=names)
    hidden = next(name for name in map(str, range(100)) if "a" not in monitors_of(name, [*names, "a"]))
    node.handle(packet(member(hidden, outbound_only=True)), 0.0)
    node.handle(Leave(), 1.0)
    assert node.uninformed_count == 0


def test_one_that_is_held_suspect_is_told_so_with_the_answer_and_its_refutation_counts() -> None:
    node = swim()
    node.handle(packet(HIDDEN), 0.0)
    pass_time(node, 2 * silence_s(CONFIG) + 2.0)
    assert state(node, "hidden") is MemberState.SUSPECT
    node.handle(packet(HIDDEN, body=Ping(7, NodeId("a", 1))), 30.0)
    [answer] = node.collect(HIDDEN.id)
    assert [(claim.name, claim.state) for claim in answer.updates] == [("hidden", MemberState.SUSPECT)]
    node.handle(packet(replace(HIDDEN, incarnation=1)), 30.1)
    assert state(node, "hidden") is MemberState.ALIVE


def test_monitor_suspects_one_that_fell_silent_and_not_before() -> None:
    node = swim()
    for second in range(20):
        node.handle(packet(HIDDEN), float(second))
        pass_time(node, float(second))
    pass_time(node, 19.0 + silence_s(CONFIG) - 0.1)
    assert state(node, "hidden") is MemberState.ALIVE
    pass_time(node, 19.0 + silence_s(CONFIG) + CONFIG.probe_interval_s)
    assert state(node, "hidden") is MemberState.SUSPECT
    pass_time(node, 19.0 + silence_s(CONFIG) + CONFIG.minimum_suspicion_s + 2 * CONFIG.probe_interval_s)
    assert state(node, "hidden") is MemberState.DEAD


def test_whoever_is_no_monitor_judges_nobody() -> None:
    others = [f"n{number}" for number in range(6)]
    stranger = next(name for name in others if name not in monitors_of("hidden", others))
    node = swim(own=member(stranger), knows=[name for name in others if name != stranger])
    node.handle(packet(HIDDEN), 0.0)
    pass_time(node, 120.0)
    assert state(node, "hidden") is MemberState.ALIVE


def test_monitor_that_was_refuted_without_being_called_grows_patient() -> None:
    node = swim(knows="b")
    node.handle(packet(HIDDEN), 0.0)
    suspected = []
    for incarnation in range(1, 5):
        while state(node, "hidden") is not MemberState.SUSPECT:
            due = node.deadline()
            pass_time(node, due)
        suspected.append(due)
        node.handle(packet(member("b"), replace(HIDDEN, incarnation=incarnation)), due)
    gaps = [after - before for before, after in pairwise(suspected)]
    assert gaps[1] > 1.5 * gaps[0]
    assert gaps[2] < 1.2 * gaps[1], "patience has an end"


def test_node_that_stood_still_accuses_nobody_of_having_been_silent() -> None:
    node = swim()
    for second in range(10):
        node.handle(packet(HIDDEN), float(second))
        pass_time(node, float(second))
    node.expire(70.0)
    assert state(node, "hidden") is MemberState.ALIVE


def test_outbound_only_node_calls_its_monitors_in_turn_and_the_others_now_and_then() -> None:
    names = [f"n{number}" for number in range(10)]
    node = swim(own=HIDDEN, knows=names)
    told = pass_time(node, 120.0)
    calls = [(time, effect.to.name) for time, effect in told if isinstance(effect, SendPacket)]
    for monitor in monitors_of("hidden", names):
        times = [time for time, name in calls if name == monitor]
        assert max(after - before for before, after in pairwise(times)) <= 3 * 1.01
    assert {name for _, name in calls} == set(names)
    assert len(calls) <= 2 * 120


def test_outbound_only_node_never_calls_another_and_gives_it_up_when_nobody_else_is_left() -> None:
    node = swim(own=HIDDEN)
    twin = member("twin", outbound_only=True)
    node.handle(packet(member("b"), twin), 0.0)
    told = pass_time(node, 60.0)
    assert {effect.to.name for _, effect in told if isinstance(effect, SendPacket)} == {"b"}
    assert state(node, "twin") is MemberState.ALIVE
    told = pass_time(node, 400.0, answer=False)
    assert state(node, "b") is MemberState.DEAD
    assert state(node, "twin") is MemberState.DEAD
    assert "twin" not in {effect.to.name for _, effect in told if isinstance(effect, SendPacket)}


def test_outbound_only_node_hears_through_relays_by_calling_them_again() -> None:
    node = swim(own=HIDDEN, knows="bc")
    told: list[tuple[float, Effect]] = []
    while not any(isinstance(e, SendPacket) and isinstance(e.packet.body, PingRequest) for _, e in told):
        due = node.deadline()
        told += pass_time(node, due, answer=False)
    asked = [
        effect.to.name
        for _, effect in [*told, *pass_time(node, due + CONFIG.indirect_timeout_s, answer=False)]
        if isinstance(effect, SendPacket) and isinstance(effect.packet.body, PingRequest)
    ]
    assert asked.count(asked[0]) >= 2


def letter(number: int) -> Packet:
    return packet(member("a"), body=Ack(number)).packet


def test_letters_are_handed_out_once_and_in_order_to_whom_they_are_meant_for_unless_the_box_is_dropped() -> None:
    boxes = Mailboxes()
    for number, name in enumerate("mmd"):
        boxes.put(NodeId(name, 1), letter(number))
    assert boxes.take(NodeId("m", 2)) == (), "another life"
    assert boxes.take(NodeId("m", 1)) == (letter(0), letter(1))
    boxes.drop(NodeId("d", 1))
    assert boxes.take(NodeId("m", 1)) == boxes.take(NodeId("d", 1)) == ()


def test_full_box_loses_its_oldest_letter() -> None:
    boxes = Mailboxes()
    for number in range(MAX_QUEUED_PACKETS + 3):
        boxes.put(NodeId("m", 1), letter(number))
    assert boxes.take(NodeId("m", 1)) == tuple(letter(number) for number in range(3, MAX_QUEUED_PACKETS + 3))


def test_number_of_boxes_is_bounded() -> None:
    boxes = Mailboxes()
    for number in range(MAX_MAILBOXES + 10):
        boxes.put(NodeId(f"m{number}", 1), letter(number))
    assert len(boxes) == MAX_MAILBOXES
    assert boxes.take(NodeId("m0", 1)) == ()
    assert boxes.take(NodeId(f"m{MAX_MAILBOXES}", 1)) != ()
