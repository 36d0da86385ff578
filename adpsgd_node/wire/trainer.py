"""Encode and decode the control frames between a daemon and its own trainer.

The frames are private to one installation, so they need no `.proto` file: `private_proto` derives the protobuf messages
from the dataclasses here, and a new field needs nothing else. On the socket each frame is a little-endian uint32 length
and that many bytes of protobuf. `encode` and `decode` handle the bytes after the length; `pack` adds the length, and
`frame_length` reads it.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import DecodeError, Message

from adpsgd_node.core.assignment.data_sums import NO_SUMS, DataSums
from adpsgd_node.core.joining.mismatch import name_release
from adpsgd_node.core.joining.project_code import MAX_FILES
from adpsgd_node.core.run.epoch_spans import EpochSpan
from adpsgd_node.core.tensor import Segment, TensorSample, TensorSpec
from adpsgd_node.errors import WireError
from adpsgd_node.ids import RELEASE, RunId, SchemaHash
from adpsgd_node.system.utf8 import as_utf8
from adpsgd_node.text import printable
from adpsgd_node.wire import check
from adpsgd_node.wire.code import decode_imported
from adpsgd_node.wire.limits import MAX_DIMENSIONS
from adpsgd_node.wire.membership import EPOCH_SPANS, MAX_LINE_BYTES
from adpsgd_node.wire.model import DATA_SUMS, SAMPLES, TENSOR, digests
from adpsgd_node.wire.rule import AS_IS, FINITE, NOT_NEGATIVE, TOTAL, Rule, at_most, enum_member, form, many, one_of
from adpsgd_node.wire.v1 import membership_pb2, model_pb2

MAX_FRAME_BYTES = 64 << 20
"""Longest control frame; the largest is `Attach` with its tensors."""

MAX_FROZEN_BYTES = 32 << 20
"""Largest description of a model's tensors that are not exchanged, with the values of small ones."""

MAX_TENSORS = 100_000
"""Most tensors in an `Attach` (the limit of the model buffer)."""

MAX_PORT = 65535

MAX_TEXT_BYTES = 4096
"""Longest text in a frame, in UTF-8 bytes; a longer `detail` is cut when it is encoded."""

LENGTH_BYTES = 4
_LENGTH = struct.Struct("<I")

_SEGMENT = enum_member(Segment)
_UINT32 = at_most((1 << 32) - 1)
_OTHER_VERSION = (
    "the node and the training script run different versions of adpsgd-node: start both from the same Python "
    "environment"
)

_TYPES: dict[object, dict[str, Any]] = {
    bool: {"type": Field.TYPE_BOOL},
    int: {"type": Field.TYPE_UINT64},
    float: {"type": Field.TYPE_DOUBLE},
    str: {"type": Field.TYPE_BYTES},  # a field for strings takes no path that is not UTF-8
    bytes: {"type": Field.TYPE_BYTES},
    RunId: {"type": Field.TYPE_STRING},
    SchemaHash: {"type": Field.TYPE_BYTES},
    TensorSpec: {"type": Field.TYPE_MESSAGE, "type_name": ".adpsgd.v1.TensorSpec"},
    TensorSample: {"type": Field.TYPE_MESSAGE, "type_name": ".adpsgd.v1.TensorSample"},
    DataSums: {"type": Field.TYPE_MESSAGE, "type_name": ".adpsgd.v1.DataSums"},
    EpochSpan: {"type": Field.TYPE_MESSAGE, "type_name": ".adpsgd.v1.EpochSpan"},
    Mapping[str, bytes]: {"type": Field.TYPE_MESSAGE, "type_name": ".adpsgd.v1.TensorDigest"},
}
_FREE_NUMBERS = range(20_000, 1 << 28)
"""Field numbers above those that protobuf reserves."""


def private_proto(name: str, group: str, kinds: Mapping[str, type]) -> type[Message]:
    """Return the class of a message with the oneof `group`, which has a field for each dataclass of `kinds`.

    The number of such a field is a digest of the names and types in its dataclass. So a process of another version
    finds a frame that has changed to be unknown, and never takes one of its fields for another. The field `release`
    is for the sender's version, and never changes.
    """
    package = f"adpsgd.private.{name.lower()}"
    dependencies = [model_pb2.DESCRIPTOR.name, membership_pb2.DESCRIPTOR.name]
    file = FileDescriptorProto(name=name, package=package, syntax="proto3", dependency=dependencies)
    frame = file.message_type.add(name=name, oneof_decl=[{"name": group}])
    frame.field.add(name="release", number=1, label=Field.LABEL_OPTIONAL, type=Field.TYPE_STRING)
    for field_name, kind in kinds.items():
        hints = enumerate(get_type_hints(kind).items(), 1)
        fields = [Field(name=attribute, number=number, **_described(hint)) for number, (attribute, hint) in hints]
        message = file.message_type.add(name=kind.__name__, field=fields)
        number = _FREE_NUMBERS[zlib.crc32(message.SerializeToString()) % len(_FREE_NUMBERS)]
        type_name = f".{package}.{kind.__name__}"
        frame.field.add(name=field_name, number=number, type=Field.TYPE_MESSAGE, type_name=type_name, oneof_index=0)
    added = descriptor_pool.Default().AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(added.message_types_by_name[name])


def _described(hint: Any) -> dict[str, Any]:
    """Return label and type of the protobuf field for a value of this type."""
    label = Field.LABEL_REPEATED if get_origin(hint) in (tuple, Mapping) else Field.LABEL_OPTIONAL
    each = get_args(hint)[0] if get_origin(hint) is tuple else hint
    return {"label": label, **_TYPES[each]}


def _read_text(text: str, path: str) -> str:
    check.at_most(len(_write_text(text)), MAX_TEXT_BYTES, f"bytes of {path}")
    return text


def _read_bytes_of_text(data: bytes, path: str) -> str:
    try:
        return _read_text(data.decode(errors="surrogatepass"), path)
    except UnicodeDecodeError:
        raise WireError(f"{path}: it is not a text") from None


def _write_text(text: str) -> bytes:
    """Encode any text, also with the surrogates that stand for the bytes of a file name that is not UTF-8."""
    return text.encode(errors="surrogatepass")


def _read_rest(data: bytes, _path: str) -> bytes:
    check.at_most(len(data), MAX_FROZEN_BYTES, "bytes of what is not exchanged")
    return data


def _read_code(data: bytes, _path: str) -> bytes:
    decode_imported(data)
    return data


def _read_tensor(message: model_pb2.TensorSpec, _path: str) -> TensorSpec:
    name = _read_text(message.name, "tensor name")
    check.at_most(len(message.shape), MAX_DIMENSIONS, f"dimensions of tensor {name}")
    segment = _SEGMENT.read(message.segment, f"segment of tensor {name}")
    return TensorSpec(name, tuple(message.shape), _read_text(message.dtype, f"dtype of tensor {name}"), segment)


_TEXT = Rule(_read_bytes_of_text, _write_text)
_CUT = _TEXT.before_write(lambda text: as_utf8(text).encode()[:MAX_TEXT_BYTES].decode(errors="ignore"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Attach:
    """Trainer -> daemon, first: what the model looks like."""

    pid: Annotated[int, _UINT32]
    tensors: Annotated[tuple[TensorSpec, ...], many(Rule(_read_tensor, TENSOR.write), MAX_TENSORS)]
    dataset_size: int = 0
    """Samples in the training set; 0: not known."""
    staged: bool = False
    """Whether the parameters are copied to and from the model buffer, rather than kept there."""
    device: Annotated[str, _CUT] = ""
    """Name of the device that the trainer computes on; empty: unknown."""
    own: Annotated[tuple[int, ...], many(AS_IS, MAX_TENSORS)] = ()
    """Positions in `tensors` of the buffers that each node keeps as its own."""
    optimizer: Annotated[str, _CUT] = ""
    """Class of the optimizer whose learning rate should depend on the number of nodes; empty: none."""
    adaptive: bool = False
    """Whether that optimizer divides by the size of the gradients, as Adam does."""
    mostly_embeddings: bool = False
    """Whether the model trains mostly large embedding tables, which overfit on repeated samples."""
    scales_rate: bool = False
    """Whether the trainer scales its learning rate with the number of nodes."""
    adascale: bool = False
    adascale_given: bool = False
    """The script's argument of `join`, and whether it has given one. If not, the node's options decide."""
    unchanged: bool = False
    """Whether `--auto` has joined for the script, which makes the gain the default."""
    settings: Annotated[str, _CUT] = ""
    """What nodes compare, as `SelfReport.trains`."""
    code: Annotated[bytes, Rule(_read_code)] = b""
    """What the script has imported, from `wire.code.encode_imported`; empty: not known."""
    code_paths: Annotated[tuple[bytes, ...], many(AS_IS, MAX_FILES)] = ()
    """The absolute path of each file in `code`, in the order of their sorted names."""
    unseeded: Annotated[tuple[str, ...], many(_TEXT)] = ()
    """The modules from whose random generators the script draws with the seed that `--auto` has given them."""
    ordinal: Annotated[int, _UINT32] = 0
    """Counts the trainings of this start of a script under `--auto`, from 1; 0 for a script that calls `join`."""
    origins: Annotated[tuple[str, ...], many(_TEXT)] = ()
    round: str = ""
    """See `TrainingRecord`."""
    has_resumed: bool = False
    """Whether the script's optimizers have a state."""
    data_sums: Annotated[DataSums, DATA_SUMS] = NO_SUMS
    """Describes the training data of a script under `--auto`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attached:
    """Daemon -> trainer, with the file descriptors of the model buffer, the step event and the wake event."""

    daemon_pid: Annotated[int, _UINT32]
    node: str
    run_id: RunId
    schema: SchemaHash
    chunk_bytes: Annotated[int, _UINT32]
    resumed: bool
    """Whether the model buffer holds the model of an earlier trainer of this node, to be loaded."""
    output: str
    """Folder for the model file; empty: write none."""
    state_folder: str = ""
    """Folder for the trainer's part of a checkpoint; empty if the trainer never writes one.

    The trainer writes its part when the model buffer's header asks for it.
    """
    algorithm: str = "ad-psgd"
    """Value of `--algorithm`, which decides what a step waits for."""
    slow_factor: Annotated[float, NOT_NEGATIVE] = 1.0
    """Factor, at least 1, by which computing is slowed down for experiments."""
    emulate_step_s: Annotated[float, NOT_NEGATIVE] = 0.0
    """Shortest computing time of a step in seconds, before `slow_factor` applies; 0: no minimum."""
    host: str = ""
    """Host by which peers reach this machine. A trainer that talks to those of other nodes listens there."""
    frozen: Annotated[tuple[str, ...], many(_TEXT)] = ()
    """Files with the frozen parameters that this node had before. Load them, as the script may have initialized its own
    at random."""
    best_since: Annotated[int, TOTAL] = 0
    """Evaluations up to this number of samples do not count: the run was finished then, and continued later."""
    max_shard_bytes: int = 0
    """Largest file of the final model, without its header; 0: write a single file."""
    scale_lr: bool = False
    """Whether to scale the learning rate with the number of nodes, whatever the script says."""
    target_steps: Annotated[int, TOTAL] = 0
    """Value of `--steps`; 0: not given. The trainer converts it to samples, and writes them to `Header.script_target`
    in place of any length that the script suggests."""
    script_folder: str = ""
    """Folder in which the trainer keeps the script's own files and data for a restart; empty: keep none."""
    target_epochs: Annotated[int, TOTAL] = 0
    """Value of `--epochs`, rounded down; 0: not given. The run has its target only once an epoch's size is known."""
    agrees_on_epochs: bool = False
    """Whether the script is to agree with others on each validated model, and to vote when it would stop early."""
    repeat_calls: bool = False
    """Whether dry iterations repeat the last real one, whatever state the script keeps."""
    training: Annotated[int, _UINT32] = 1
    """The number of this training among the script's."""
    model_folder: str = ""
    """Folder for the model file if that is not `output`, which then has the model of a later training."""


@dataclass(frozen=True, slots=True)
class Ready:
    """Trainer -> daemon: the initial parameters are in `live`, where the daemon may write until `Go`.

    It also carries the options of `join` that the daemon needs, which finds them in `TrainerView.ready`.
    """

    port: Annotated[int, at_most(MAX_PORT)] = 0
    """Port where the trainer listens for those of other nodes; 0: it does not."""
    rest: Annotated[bytes, Rule(_read_rest)] = b""
    """The model's tensors that are not in `Attach`, as a `checkpoint.models.frozen_file`; empty: none."""
    compared: Annotated[Mapping[str, bytes], digests(MAX_TENSORS)] = field(default_factory=dict)
    """Digests by name of those of them that must be equal on all nodes."""
    adopt_frozen: bool = False
    """Whether to use a peer's frozen tensors where they differ from this model's."""
    samples: Annotated[tuple[TensorSample, ...], SAMPLES] = ()
    """Values of the tensors in `compared`."""
    weights: str = ""
    optimizer: str = ""
    """Digests of the script's own weights and optimizer state, by which `resume.saves` recognizes its checkpoints."""
    first_weights: str = ""
    first_moments: str = ""
    """The same of their first rows only, which do not depend on the number of ranks."""


@dataclass(frozen=True, slots=True)
class Go:
    """Daemon -> trainer: start training."""

    adopted: bool = False
    """Whether `live` now holds the parameters to start with, from a peer or a checkpoint."""
    donor: str = ""
    """Name of the peer that sent the parameters; empty: none."""
    restore: str = ""
    """The trainer's part of this node's checkpoint (optimizer, random numbers); empty: none."""
    world_size: Annotated[int, _UINT32] = 0
    """Number of nodes, if the algorithm needs a fixed number; 0: it does not."""
    rank: Annotated[int, _UINT32] = 0
    """Rank of this node among them."""
    rendezvous: str = ""
    """`host:port` where the trainer of rank 0 listens for the others."""
    frozen: str = ""
    """File with a peer's tensors that are not exchanged and differ from this model's. Load it; empty: none."""
    keeps_own: bool = False
    """Whether each node keeps the buffers at `Attach.own` as its own; otherwise they are averaged."""
    expects_reference: bool = True
    """Whether the run has a reference batch, or will get one. See `RunState.expects_reference`."""
    edits: int = 0
    """How often this node has seen the run's script, modules, arguments or configuration change between two starts."""
    other_script_folders: Annotated[tuple[str, ...], many(_TEXT)] = ()
    """The `Attached.script_folder` of each other node of the run that has its folder beside this node's."""
    saved_epochs: Annotated[tuple[int, ...], many(AS_IS, 1)] = ()
    """`Save.epochs` of the checkpoint of this run from which the script has resumed; empty: it has not."""
    saved_in_pass: bool = False
    """Its `Save.is_in_pass`."""
    is_at_save: bool = False
    """Whether the run's model is that of this checkpoint, so that the script has nothing to catch up with."""
    saved_progress: Annotated[tuple[int, ...], many(AS_IS, 2)] = ()
    """The run's progress and target when the script saved this checkpoint; empty if it has loaded none."""
    loop_start: Annotated[tuple[int, ...], many(AS_IS, 1)] = ()
    loop_epochs: int = 0
    """What the script's saves say of its loop; see `Save`. Empty and 0: not known."""


@dataclass(frozen=True, slots=True)
class FinalConsensus:
    """Trainer -> daemon: the last step is done, so the daemon averages until the models of the run agree."""

    rest: Annotated[bytes, Rule(_read_rest)] = b""
    """As in `Ready`, but after the last step."""
    compared: Annotated[Mapping[str, bytes], digests(MAX_TENSORS)] = field(default_factory=dict)
    samples: Annotated[tuple[TensorSample, ...], SAMPLES] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Agreed:
    """Daemon -> trainer: the run's models agree."""

    consensus_distance: float
    steps_total: int
    samples_total: int
    members: Annotated[int, _UINT32]
    apart: Annotated[str, _CUT] = ""
    """Why this node's model differs from the others'. It is written all the same, and `finish` raises an error. Empty:
    it agrees."""
    best: str = ""
    """File with the model of the run's best evaluation, which is the result; empty: the model agreed on is the
    result."""
    written: str = ""
    """The final model's file if that was written before this script started, and must stay as it is; else empty."""
    had: Annotated[tuple[EpochSpan, ...], EPOCH_SPANS] = ()
    """See `RunState.had`."""
    had_by_members: Annotated[tuple[EpochSpan, ...], EPOCH_SPANS] = ()
    """Those of these spans whose nodes take part in this final averaging."""


@dataclass(frozen=True, slots=True)
class Saved:
    """Trainer -> daemon: the model is written (path empty: none was wanted)."""

    path: str
    failure: Annotated[str, _CUT] = ""
    """Why the trainer could not write to `path`, so that the daemon has to; empty: it is written."""


@dataclass(frozen=True, slots=True)
class Failed:
    """Daemon -> trainer: the trainer cannot go on; `detail` says why, and what to do."""

    code: Annotated[str, _CUT]
    """Name of the error of `adpsgd_node.errors` that the trainer raises, e.g. `SchemaMismatchError`."""
    detail: Annotated[str, _CUT]


@dataclass(frozen=True, slots=True)
class EndRun:
    """Trainer -> daemon, while it trains: end the run for all nodes, with the model as trained so far."""

    vote: bool = False
    """End it only once most of the nodes that have trained the run have asked for it."""
    withdrawn: bool = False
    """Withdraw the script's earlier request."""


@dataclass(frozen=True, slots=True)
class Evaluated:
    """Trainer -> daemon, while it trains: this evaluation was its best so far, and its model is kept in a file."""

    score: Annotated[float, FINITE]
    """The greater the better; finite."""
    samples: Annotated[int, TOTAL]
    """Samples of the whole run at that time."""
    key: int
    """Identifies the model; its file has the same key in its metadata."""


@dataclass(frozen=True, slots=True)
class EpochsHad:
    """Trainer -> daemon, while it trains: the script's latest epochs without a gap; see `EpochSpan`."""

    first: Annotated[int, TOTAL]
    end: Annotated[int, TOTAL]


@dataclass(frozen=True, slots=True)
class DataRead:
    """Trainer -> daemon, while it trains: the sums of a few samples of the training set, to compare with peers."""

    sums: Annotated[DataSums, DATA_SUMS] = NO_SUMS


TrainerFrame = (
    Attach
    | Attached
    | Ready
    | Go
    | FinalConsensus
    | Agreed
    | Saved
    | Failed
    | DataRead
    | EndRun
    | Evaluated
    | EpochsHad
)

_KINDS = {kind.__name__.lower(): kind for kind in get_args(TrainerFrame)}
_FRAME: Rule[TrainerFrame] = one_of(
    "frame", _OTHER_VERSION, **{name: form(kind, _TEXT) for name, kind in _KINDS.items()}
)
FRAME_PROTO = private_proto("TrainerFrame", "frame", _KINDS)


def encode(frame: TrainerFrame) -> bytes:
    """Encode a frame. Raises `WireError` if it is too large."""
    encoded = FRAME_PROTO(release=RELEASE, **_FRAME.write(frame)).SerializeToString()
    if len(encoded) > MAX_FRAME_BYTES:
        raise WireError(f"{type(frame).__name__} frame: {len(encoded)} bytes exceed the limit of {MAX_FRAME_BYTES}")
    return encoded


def pack(frame: TrainerFrame) -> bytes:
    """Encode a frame with its length in front, as it is sent over the socket."""
    encoded = encode(frame)
    return _LENGTH.pack(len(encoded)) + encoded


def frame_length(prefix: bytes) -> int:
    """Decode the length in front of a frame. Raises `WireError` if it is over the limit."""
    length: int = _LENGTH.unpack(prefix)[0]
    return check.at_most(length, MAX_FRAME_BYTES, "bytes of a control frame")


def decode(data: bytes) -> TrainerFrame:
    """Decode one frame. Raises `WireError` naming what is wrong with it."""
    check.at_most(len(data), MAX_FRAME_BYTES, "bytes of a control frame")
    try:
        message: Any = FRAME_PROTO.FromString(data)
    except DecodeError as error:
        raise WireError(f"cannot parse a control frame of {len(data)} bytes: {error}") from error
    if message.release != RELEASE:
        theirs = printable(name_release(message.release[:MAX_LINE_BYTES]))
        raise WireError(f"{_OTHER_VERSION}. One runs adpsgd-node {RELEASE}, the other {theirs}")
    frame = _FRAME.read(message, "")
    if isinstance(frame, Attach):
        count = len(frame.tensors)
        if len(frame.own) > count or any(position >= count for position in frame.own):
            raise WireError(f"attach.own: expected positions within a list of {count} tensors")
    return frame
