from __future__ import annotations

from dataclasses import dataclass

import pytest

from adpsgd_node.core.assignment.data_sums import DataSums
from adpsgd_node.core.run.epoch_spans import EpochSpan
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.errors import WireError
from adpsgd_node.ids import RELEASE, RunId, SchemaHash
from adpsgd_node.wire import trainer as wire
from adpsgd_node.wire.trainer import private_proto
from adpsgd_node.wire.v1 import model_pb2

TENSORS = (
    TensorSpec("conv.weight", (3, 1, 5), "bfloat16", Segment.PARAMETERS),
    TensorSpec("scale", (), "float32", Segment.PARAMETERS),
    TensorSpec("norm.running_mean", (3,), "float32", Segment.BUFFERS),
)

FRAMES: list[wire.TrainerFrame] = [
    wire.Attach(pid=12, tensors=TENSORS, dataset_size=1797, staged=True, device="NVIDIA H200"),
    wire.Attached(
        daemon_pid=7,
        node="n0",
        run_id=RunId("run"),
        schema=SchemaHash(bytes(range(32))),
        chunk_bytes=1 << 20,
        resumed=True,
        output="out/n0",
        state_folder="out/n0/checkpoints/.trainer",
        max_shard_bytes=5_000_000_000,
    ),
    wire.Ready(),
    wire.Ready(7401, b"rest", {"base.weight": b"12345678"}),
    wire.Go(adopted=True, donor="n1", restore="out/n0/checkpoints/000003/trainer.pt"),
    wire.Ready(adopt_frozen=True),
    wire.Go(),
    wire.Go(frozen="out/adopted.safetensors", keeps_own=True),
    wire.FinalConsensus(),
    wire.FinalConsensus(b"rest", {"base.weight": b"12345678"}),
    wire.Agreed(consensus_distance=1e-4, steps_total=9, samples_total=1 << 40, members=4),
    wire.Agreed(consensus_distance=1.0, steps_total=9, samples_total=90, members=4, apart="they differ in base.weight"),
    wire.Saved("out/n0/model.safetensors"),
    wire.Saved("L\udce4ufe/model.safetensors"),
    wire.Go(other_script_folders=("L\udce4ufe",)),
    wire.DataRead(DataSums(values=(1.5, 0.0), size=7, augmented=1, platform=9, varies=True)),
    wire.EndRun(vote=True),
    wire.EndRun(vote=True, withdrawn=True),
    wire.EpochsHad(3, 14),
    wire.Agreed(consensus_distance=0, steps_total=1, samples_total=2, members=3, had=(EpochSpan(0, 9, "a"),)),
    wire.Evaluated(-0.25, 4000, (1 << 64) - 1),
    wire.Saved("out/n0/model.safetensors", "No space left on device"),
    wire.Failed("SchemaMismatchError", "tensor 0 differs: train the same model"),
]


@pytest.mark.parametrize("frame", FRAMES, ids=lambda frame: type(frame).__name__)
def test_every_frame_survives_the_wire(frame: wire.TrainerFrame) -> None:
    assert wire.decode(wire.encode(frame)) == frame
    packed = wire.pack(frame)
    assert wire.frame_length(packed[: wire.LENGTH_BYTES]) == len(packed) - wire.LENGTH_BYTES
    assert wire.decode(packed[wire.LENGTH_BYTES :]) == frame


def attach(**tensor: object) -> bytes:
    return wire.FRAME_PROTO(release=RELEASE, attach={"tensors": [{"name": "w", **tensor}]}).SerializeToString()


REFUSED = {
    "cannot parse a control frame of 4 bytes": b"\xff\xff\xff\xff",
    "different versions": b"\x9a\x06\x00",  # field 99
    "schema": wire.FRAME_PROTO(release=RELEASE, attached={"run_id": "run", "schema": b"short"}).SerializeToString(),
    "tensor w": attach(),  # of no segment
    "dimensions of tensor w": attach(shape=[1] * 33, segment=model_pb2.SEGMENT_BUFFERS),
}


@pytest.mark.parametrize("named", REFUSED)
def test_bytes_that_are_no_frame_are_refused(named: str) -> None:
    with pytest.raises(WireError, match=named):
        wire.decode(REFUSED[named])


def test_a_frame_of_another_release_is_refused_with_both_names() -> None:
    with pytest.raises(WireError, match=f"One runs adpsgd-node {RELEASE}, the other adpsgd-node 99.0"):
        wire.decode(b"\n\x0499.0" + wire.FRAME_PROTO(failed={"code": b"JoinError"}).SerializeToString())


def test_a_length_over_the_limit_is_refused_before_anything_is_read() -> None:
    with pytest.raises(WireError, match="exceeds the limit"):
        wire.frame_length((wire.MAX_FRAME_BYTES + 1).to_bytes(4, "little"))


def test_a_long_detail_is_cut_rather_than_lost() -> None:
    frame = wire.decode(wire.encode(wire.Failed("JoinError", "ü" * wire.MAX_TEXT_BYTES)))
    assert isinstance(frame, wire.Failed)
    assert frame.detail == "ü" * (wire.MAX_TEXT_BYTES // 2)


@pytest.mark.parametrize("kind", ["ready", "finalconsensus"])
def test_more_of_what_is_not_exchanged_than_is_kept_in_memory_is_refused(kind: str) -> None:
    message = wire.FRAME_PROTO(release=RELEASE)
    getattr(message, kind).rest = bytes(wire.MAX_FROZEN_BYTES + 1)
    with pytest.raises(WireError, match="bytes of what is not exchanged"):
        wire.decode(message.SerializeToString())


def test_a_frame_whose_fields_have_changed_is_refused_and_the_others_are_read() -> None:
    @dataclass
    class Saved:
        failure: str
        path: str

    other = private_proto("OtherFrame", "frame", {"saved": Saved, "failed": wire.Failed})
    with pytest.raises(WireError, match="different versions"):
        wire.decode(other(release=RELEASE, saved={"path": b"model"}).SerializeToString())
    assert wire.decode(other(release=RELEASE, failed={"code": b"JoinError"}).SerializeToString()) == wire.Failed(
        "JoinError", ""
    )


@pytest.mark.parametrize("own", [(3,), (0, 0, 0, 0)])
def test_own_buffers_that_are_not_among_the_tensors_are_refused(own: tuple[int, ...]) -> None:
    with pytest.raises(WireError, match=r"attach\.own"):
        wire.decode(wire.encode(wire.Attach(pid=12, tensors=TENSORS, own=own)))
