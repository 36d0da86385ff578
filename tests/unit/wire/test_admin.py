"""A status, commands and their answers survive their way over the socket, and what cannot be is refused."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Callable

import pytest
from google.protobuf.message import Message

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.errors import WireError
from adpsgd_node.ids import RELEASE, Address, NodeId
from adpsgd_node.wire import admin, commands
from adpsgd_node.wire.admin import (
    Draining,
    MemberStatus,
    OtherReleaseError,
    decode_draining,
    decode_status,
    encode_drain_request,
    encode_status,
)
from adpsgd_node.wire.commands import Exported, ExportPart, TargetChange, TargetChanged
from adpsgd_node.wire.limits import MAX_PATH_LENGTH
from adpsgd_node.wire.v1 import admin_pb2
from adpsgd_node.wire.v1 import export_pb2 as pb
from support.status import example_status


def example() -> admin_pb2.StatusResponse:
    return admin_pb2.StatusResponse.FromString(encode_status(example_status()))


def test_status_comes_out_as_it_went_in() -> None:
    status = example_status()
    assert decode_status(encode_status(status)) == status
    assert math.isnan(decode_status(encode_status(dataclasses.replace(status, loss=math.nan))).loss)
    for state, phase in itertools.product(MemberState, Phase):
        member = Member(NodeId("n", 3), Address("h:1"), 4, state, phase)
        one = dataclasses.replace(status, members=(MemberStatus(member, 1, 2, False),))
        assert decode_status(encode_status(one)) == one


def test_every_field_of_the_schema_is_carried() -> None:
    status = example()
    for message in (status, status.evidence):
        assert {field.name for field, _ in message.ListFields()} == set(message.DESCRIPTOR.fields_by_name)


def test_what_stops_a_daemon_of_another_release_is_frozen() -> None:
    """Never change these bytes: released daemons send and expect them."""
    with pytest.raises(OtherReleaseError, match=f"a of run r runs adpsgd-node 99.0, but .* {RELEASE}"):
        decode_status(b"\n\x03\n\x01a\x12\x01r\x1a\x0499.0")
    assert encode_drain_request(2.0) == b"\t\x00\x00\x00\x00\x00\x00\x00@"
    assert decode_draining(b"\x08\x07\x11\x00\x00\x00\x00\x00\x00\x00@") == Draining(7, 2.0)


def test_member_with_an_invalid_name_or_state_is_refused() -> None:
    for name, state in (("a/b", 1), ("a", 9)):
        message = example()
        message.members[0].member.name = name
        message.members[0].member.state = state  # type: ignore[assignment]
        with pytest.raises(WireError):
            decode_status(message.SerializeToString())


def test_status_beyond_a_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    data = encode_status(example_status())
    monkeypatch.setattr(admin, "MAX_MEMBERS", 1)
    with pytest.raises(WireError, match="2 members"):
        decode_status(data)
    monkeypatch.setattr(admin, "MAX_STATUS_BYTES", len(data) - 1)
    with pytest.raises(WireError, match=f"StatusResponse: {len(data)} exceeds"):
        decode_status(data)


@pytest.mark.parametrize("seconds", [0.0, 2.5, admin.MAX_TIMEOUT_S])
def test_the_calls_seconds_come_out_as_they_went_in(seconds: float) -> None:
    assert admin.decode_drain_request(admin.encode_drain_request(seconds)) == seconds
    assert admin.decode_checkpoint_request(admin.encode_checkpoint_request(seconds)) == seconds
    draining = Draining(pid=4711, timeout_s=seconds)
    assert admin.decode_draining(admin.encode_draining(draining)) == draining


@pytest.mark.parametrize("seconds", [-1.0, math.nan, math.inf, admin.MAX_TIMEOUT_S * 1.001])
def test_seconds_out_of_range_are_refused(seconds: float) -> None:
    for decode, message in (
        (admin.decode_drain_request, admin_pb2.DrainRequest(timeout_s=seconds)),
        (admin.decode_checkpoint_request, admin_pb2.CheckpointRequest(timeout_s=seconds)),
        (admin.decode_draining, admin_pb2.DrainResponse(pid=1, timeout_s=seconds)),
        (commands.decode_export_request, pb.ExportRequest(timeout_s=seconds)),
    ):
        with pytest.raises(WireError, match="timeout_s"):
            decode(message.SerializeToString())


def test_a_checkpoints_path_or_problem_comes_out_as_it_went_in() -> None:
    assert admin.decode_checkpointed(admin.encode_checkpointed("/out/000001")) == ("/out/000001", "")
    assert admin.decode_checkpointed(admin.encode_checkpointed("", "disk full")) == ("", "disk full")
    assert admin.decode_checkpointed(admin.encode_checkpointed("", "x" * 5000)) == ("", "x" * 1024)


@pytest.mark.parametrize(
    ("decode", "message"),
    [
        (decode_status, admin_pb2.StatusResponse()),
        (decode_status, admin_pb2.StatusResponse(run_id="r")),
        (admin.decode_checkpointed, admin_pb2.CheckpointResponse()),
        (admin.decode_checkpointed, admin_pb2.CheckpointResponse(path=b"/out", problem="disk full")),
        (admin.decode_checkpointed, admin_pb2.CheckpointResponse(path=b"p" * (MAX_PATH_LENGTH + 1))),
        (admin.decode_checkpointed, admin_pb2.CheckpointResponse(problem="p" * (admin.MAX_CALL_BYTES + 1))),
        (commands.decode_exported, pb.ExportResponse()),
        (commands.decode_exported, pb.ExportResponse(path=b"/out", problem="disk full")),
        (commands.decode_exported, pb.ExportResponse(path=b"/out", parts=[pb.ExportPart(name="a/b")])),
        (commands.decode_exported, pb.ExportResponse(path=b"/out", absences=[{"name": "a", "why": "x" * 5000}])),
    ],
)
def test_an_answer_that_says_nothing_or_too_much_is_refused(
    decode: Callable[[bytes], object], message: Message
) -> None:
    with pytest.raises(WireError):
        decode(message.SerializeToString())


def test_what_is_exported_comes_out_as_it_went_in() -> None:
    parts, absences = (ExportPart("n0", 7, 70), ExportPart("n1", 5, 50)), (("n2", "it is dead"),)
    exported = Exported(
        path="/out/\udce4", steps=12, samples=120, parts=parts, absences=absences, missing="head.weight"
    )
    for sent in (exported, Exported(problem="disk full")):
        assert commands.decode_exported(commands.encode_exported(sent)) == sent
    long = commands.encode_exported(dataclasses.replace(exported, absences=(("n2", "x" * 5000),)))
    assert commands.decode_exported(long).absences == (("n2", "x" * commands.MAX_WHY_LENGTH),)
    request = commands.ExportRequest(path="/out/\udce4.safetensors", timeout_s=2.5)
    assert commands.decode_export_request(commands.encode_export_request(request)) == request


def test_a_change_is_read_as_it_was_written() -> None:
    for change in (TargetChange(samples=5), TargetChange(epochs=2.5)):
        assert commands.decode_target_change(commands.encode_target_change(change)) == change
    for changed in (TargetChanged(samples=5, before=3), TargetChanged(problem="too late")):
        assert commands.decode_target_changed(commands.encode_target_changed(changed)) == changed


@pytest.mark.parametrize("change", [{}, {"samples": 1, "epochs": 1.0}, {"epochs": -1.0}, {"epochs": math.inf}])
def test_a_change_to_nothing_or_to_two_things_is_refused(change: dict[str, float]) -> None:
    with pytest.raises(WireError):
        commands.decode_target_change(commands.encode_target_change(TargetChange(**change)))


@pytest.mark.parametrize("decode", [admin.decode_drain_request, admin.decode_draining, admin.decode_checkpointed])
def test_bytes_that_are_no_call_are_refused(decode: Callable[[bytes], object]) -> None:
    with pytest.raises(WireError):
        decode(b"\xff\xff\xff")
