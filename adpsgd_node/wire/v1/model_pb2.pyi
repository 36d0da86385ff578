from adpsgd_node.wire.v1 import membership_pb2 as _membership_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Segment(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SEGMENT_UNSPECIFIED: _ClassVar[Segment]
    SEGMENT_PARAMETERS: _ClassVar[Segment]
    SEGMENT_BUFFERS: _ClassVar[Segment]

class SampleKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SAMPLE_KIND_UNSPECIFIED: _ClassVar[SampleKind]
    SAMPLE_KIND_EXACT: _ClassVar[SampleKind]
    SAMPLE_KIND_VALUES: _ClassVar[SampleKind]
    SAMPLE_KIND_SCALES: _ClassVar[SampleKind]
    SAMPLE_KIND_CODES: _ClassVar[SampleKind]

class Handover(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    HANDOVER_UNSPECIFIED: _ClassVar[Handover]
    HANDOVER_FETCHING: _ClassVar[Handover]
    HANDOVER_KEPT: _ClassVar[Handover]
    HANDOVER_FAILED: _ClassVar[Handover]
SEGMENT_UNSPECIFIED: Segment
SEGMENT_PARAMETERS: Segment
SEGMENT_BUFFERS: Segment
SAMPLE_KIND_UNSPECIFIED: SampleKind
SAMPLE_KIND_EXACT: SampleKind
SAMPLE_KIND_VALUES: SampleKind
SAMPLE_KIND_SCALES: SampleKind
SAMPLE_KIND_CODES: SampleKind
HANDOVER_UNSPECIFIED: Handover
HANDOVER_FETCHING: Handover
HANDOVER_KEPT: Handover
HANDOVER_FAILED: Handover

class TensorSpec(_message.Message):
    __slots__ = ("name", "shape", "dtype", "segment")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHAPE_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_FIELD_NUMBER: _ClassVar[int]
    name: str
    shape: _containers.RepeatedScalarFieldContainer[int]
    dtype: str
    segment: Segment
    def __init__(self, name: _Optional[str] = ..., shape: _Optional[_Iterable[int]] = ..., dtype: _Optional[str] = ..., segment: _Optional[_Union[Segment, str]] = ...) -> None: ...

class TensorDigest(_message.Message):
    __slots__ = ("name", "digest")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    name: str
    digest: bytes
    def __init__(self, name: _Optional[str] = ..., digest: _Optional[bytes] = ...) -> None: ...

class TensorSample(_message.Message):
    __slots__ = ("name", "dtype", "shape", "kind", "rounded", "values")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    SHAPE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    ROUNDED_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    name: str
    dtype: str
    shape: _containers.RepeatedScalarFieldContainer[int]
    kind: SampleKind
    rounded: str
    values: bytes
    def __init__(self, name: _Optional[str] = ..., dtype: _Optional[str] = ..., shape: _Optional[_Iterable[int]] = ..., kind: _Optional[_Union[SampleKind, str]] = ..., rounded: _Optional[str] = ..., values: _Optional[bytes] = ...) -> None: ...

class TrainingTerms(_message.Message):
    __slots__ = ("algorithm", "servers")
    ALGORITHM_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    algorithm: str
    servers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, algorithm: _Optional[str] = ..., servers: _Optional[_Iterable[str]] = ...) -> None: ...

class OfferRequest(_message.Message):
    __slots__ = ("protocol", "run_id", "schema", "source", "compared", "at_end", "terms", "wants_samples", "hand_over")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    COMPARED_FIELD_NUMBER: _ClassVar[int]
    AT_END_FIELD_NUMBER: _ClassVar[int]
    TERMS_FIELD_NUMBER: _ClassVar[int]
    WANTS_SAMPLES_FIELD_NUMBER: _ClassVar[int]
    HAND_OVER_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    schema: bytes
    source: _membership_pb2.Member
    compared: bytes
    at_end: bool
    terms: TrainingTerms
    wants_samples: bool
    hand_over: _membership_pb2.Best
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., schema: _Optional[bytes] = ..., source: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., compared: _Optional[bytes] = ..., at_end: bool = ..., terms: _Optional[_Union[TrainingTerms, _Mapping]] = ..., wants_samples: bool = ..., hand_over: _Optional[_Union[_membership_pb2.Best, _Mapping]] = ...) -> None: ...

class DataSums(_message.Message):
    __slots__ = ("values", "size", "augmented", "platform", "resumed", "varies")
    VALUES_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    AUGMENTED_FIELD_NUMBER: _ClassVar[int]
    PLATFORM_FIELD_NUMBER: _ClassVar[int]
    RESUMED_FIELD_NUMBER: _ClassVar[int]
    VARIES_FIELD_NUMBER: _ClassVar[int]
    values: _containers.RepeatedScalarFieldContainer[float]
    size: int
    augmented: int
    platform: int
    resumed: bool
    varies: bool
    def __init__(self, values: _Optional[_Iterable[float]] = ..., size: _Optional[int] = ..., augmented: _Optional[int] = ..., platform: _Optional[int] = ..., resumed: bool = ..., varies: bool = ...) -> None: ...

class OfferResponse(_message.Message):
    __slots__ = ("refusal", "source", "has_model", "step", "tensors", "has_checkpoint", "checkpoint_steps", "checkpoint_samples", "run", "compared", "compared_tensors", "trained_samples", "samples", "handover", "data_sums", "setup", "without_seeds")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    HAS_MODEL_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    HAS_CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_STEPS_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_SAMPLES_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    COMPARED_FIELD_NUMBER: _ClassVar[int]
    COMPARED_TENSORS_FIELD_NUMBER: _ClassVar[int]
    TRAINED_SAMPLES_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    HANDOVER_FIELD_NUMBER: _ClassVar[int]
    DATA_SUMS_FIELD_NUMBER: _ClassVar[int]
    SETUP_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_SEEDS_FIELD_NUMBER: _ClassVar[int]
    refusal: _membership_pb2.Refusal
    source: _membership_pb2.Member
    has_model: bool
    step: int
    tensors: _containers.RepeatedCompositeFieldContainer[TensorSpec]
    has_checkpoint: bool
    checkpoint_steps: int
    checkpoint_samples: int
    run: _membership_pb2.RunState
    compared: bytes
    compared_tensors: _containers.RepeatedCompositeFieldContainer[TensorDigest]
    trained_samples: int
    samples: _containers.RepeatedCompositeFieldContainer[TensorSample]
    handover: Handover
    data_sums: DataSums
    setup: Setup
    without_seeds: bool
    def __init__(self, refusal: _Optional[_Union[_membership_pb2.Refusal, _Mapping]] = ..., source: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., has_model: bool = ..., step: _Optional[int] = ..., tensors: _Optional[_Iterable[_Union[TensorSpec, _Mapping]]] = ..., has_checkpoint: bool = ..., checkpoint_steps: _Optional[int] = ..., checkpoint_samples: _Optional[int] = ..., run: _Optional[_Union[_membership_pb2.RunState, _Mapping]] = ..., compared: _Optional[bytes] = ..., compared_tensors: _Optional[_Iterable[_Union[TensorDigest, _Mapping]]] = ..., trained_samples: _Optional[int] = ..., samples: _Optional[_Iterable[_Union[TensorSample, _Mapping]]] = ..., handover: _Optional[_Union[Handover, str]] = ..., data_sums: _Optional[_Union[DataSums, _Mapping]] = ..., setup: _Optional[_Union[Setup, _Mapping]] = ..., without_seeds: bool = ...) -> None: ...

class Setup(_message.Message):
    __slots__ = ("own", "first")
    OWN_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    own: str
    first: str
    def __init__(self, own: _Optional[str] = ..., first: _Optional[str] = ...) -> None: ...

class FetchRequest(_message.Message):
    __slots__ = ("protocol", "run_id", "schema", "first_chunk", "chunk_count", "tensors", "best", "first_part", "moments", "kept", "digests")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    FIRST_CHUNK_FIELD_NUMBER: _ClassVar[int]
    CHUNK_COUNT_FIELD_NUMBER: _ClassVar[int]
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    FIRST_PART_FIELD_NUMBER: _ClassVar[int]
    MOMENTS_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    schema: bytes
    first_chunk: int
    chunk_count: int
    tensors: _containers.RepeatedScalarFieldContainer[str]
    best: int
    first_part: int
    moments: bool
    kept: int
    digests: bytes
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., schema: _Optional[bytes] = ..., first_chunk: _Optional[int] = ..., chunk_count: _Optional[int] = ..., tensors: _Optional[_Iterable[str]] = ..., best: _Optional[int] = ..., first_part: _Optional[int] = ..., moments: bool = ..., kept: _Optional[int] = ..., digests: _Optional[bytes] = ...) -> None: ...

class FetchHeader(_message.Message):
    __slots__ = ("refusal", "chunk_count", "chunk_bytes", "step", "retry_after_ms", "stale", "first_part", "tensors")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    CHUNK_COUNT_FIELD_NUMBER: _ClassVar[int]
    CHUNK_BYTES_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    FIRST_PART_FIELD_NUMBER: _ClassVar[int]
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    refusal: _membership_pb2.Refusal
    chunk_count: int
    chunk_bytes: int
    step: int
    retry_after_ms: int
    stale: _containers.RepeatedCompositeFieldContainer[StalePeer]
    first_part: int
    tensors: _containers.RepeatedCompositeFieldContainer[TensorSpec]
    def __init__(self, refusal: _Optional[_Union[_membership_pb2.Refusal, _Mapping]] = ..., chunk_count: _Optional[int] = ..., chunk_bytes: _Optional[int] = ..., step: _Optional[int] = ..., retry_after_ms: _Optional[int] = ..., stale: _Optional[_Iterable[_Union[StalePeer, _Mapping]]] = ..., first_part: _Optional[int] = ..., tensors: _Optional[_Iterable[_Union[TensorSpec, _Mapping]]] = ...) -> None: ...

class StalePeer(_message.Message):
    __slots__ = ("name", "boot", "copied_before", "trained_below", "away")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BOOT_FIELD_NUMBER: _ClassVar[int]
    COPIED_BEFORE_FIELD_NUMBER: _ClassVar[int]
    TRAINED_BELOW_FIELD_NUMBER: _ClassVar[int]
    AWAY_FIELD_NUMBER: _ClassVar[int]
    name: str
    boot: int
    copied_before: int
    trained_below: int
    away: bool
    def __init__(self, name: _Optional[str] = ..., boot: _Optional[int] = ..., copied_before: _Optional[int] = ..., trained_below: _Optional[int] = ..., away: bool = ...) -> None: ...

class FetchChunk(_message.Message):
    __slots__ = ("index", "crc32", "data")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    CRC32_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    index: int
    crc32: int
    data: bytes
    def __init__(self, index: _Optional[int] = ..., crc32: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class FetchTrailer(_message.Message):
    __slots__ = ("crc32",)
    CRC32_FIELD_NUMBER: _ClassVar[int]
    crc32: int
    def __init__(self, crc32: _Optional[int] = ...) -> None: ...

class FetchFrame(_message.Message):
    __slots__ = ("request", "header", "chunk", "trailer")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    TRAILER_FIELD_NUMBER: _ClassVar[int]
    request: FetchRequest
    header: FetchHeader
    chunk: FetchChunk
    trailer: FetchTrailer
    def __init__(self, request: _Optional[_Union[FetchRequest, _Mapping]] = ..., header: _Optional[_Union[FetchHeader, _Mapping]] = ..., chunk: _Optional[_Union[FetchChunk, _Mapping]] = ..., trailer: _Optional[_Union[FetchTrailer, _Mapping]] = ...) -> None: ...

class WorldRequest(_message.Message):
    __slots__ = ("protocol", "run_id", "source", "size")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    source: _membership_pb2.Member
    size: int
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., source: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., size: _Optional[int] = ...) -> None: ...

class WorldResponse(_message.Message):
    __slots__ = ("refusal", "source", "size", "members", "rendezvous")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    RENDEZVOUS_FIELD_NUMBER: _ClassVar[int]
    refusal: _membership_pb2.Refusal
    source: _membership_pb2.Member
    size: int
    members: _containers.RepeatedCompositeFieldContainer[_membership_pb2.Member]
    rendezvous: str
    def __init__(self, refusal: _Optional[_Union[_membership_pb2.Refusal, _Mapping]] = ..., source: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., size: _Optional[int] = ..., members: _Optional[_Iterable[_Union[_membership_pb2.Member, _Mapping]]] = ..., rendezvous: _Optional[str] = ...) -> None: ...
