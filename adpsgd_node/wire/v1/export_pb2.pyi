from adpsgd_node.wire.v1 import membership_pb2 as _membership_pb2
from adpsgd_node.wire.v1 import model_pb2 as _model_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SnapshotRequest(_message.Message):
    __slots__ = ("protocol", "run_id", "schema", "source", "hold_ms", "keep_ms")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    KEEP_MS_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    schema: bytes
    source: _membership_pb2.Member
    hold_ms: int
    keep_ms: int
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., schema: _Optional[bytes] = ..., source: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., hold_ms: _Optional[int] = ..., keep_ms: _Optional[int] = ...) -> None: ...

class SnapshotState(_message.Message):
    __slots__ = ("refusal", "chunk_count", "chunk_bytes", "step", "samples")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    CHUNK_COUNT_FIELD_NUMBER: _ClassVar[int]
    CHUNK_BYTES_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    refusal: _membership_pb2.Refusal
    chunk_count: int
    chunk_bytes: int
    step: int
    samples: int
    def __init__(self, refusal: _Optional[_Union[_membership_pb2.Refusal, _Mapping]] = ..., chunk_count: _Optional[int] = ..., chunk_bytes: _Optional[int] = ..., step: _Optional[int] = ..., samples: _Optional[int] = ...) -> None: ...

class SnapshotNext(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SnapshotFrame(_message.Message):
    __slots__ = ("request", "state", "chunk", "trailer", "next")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    TRAILER_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    request: SnapshotRequest
    state: SnapshotState
    chunk: _model_pb2.FetchChunk
    trailer: _model_pb2.FetchTrailer
    next: SnapshotNext
    def __init__(self, request: _Optional[_Union[SnapshotRequest, _Mapping]] = ..., state: _Optional[_Union[SnapshotState, _Mapping]] = ..., chunk: _Optional[_Union[_model_pb2.FetchChunk, _Mapping]] = ..., trailer: _Optional[_Union[_model_pb2.FetchTrailer, _Mapping]] = ..., next: _Optional[_Union[SnapshotNext, _Mapping]] = ...) -> None: ...

class ExportRequest(_message.Message):
    __slots__ = ("path", "timeout_s")
    PATH_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_S_FIELD_NUMBER: _ClassVar[int]
    path: bytes
    timeout_s: float
    def __init__(self, path: _Optional[bytes] = ..., timeout_s: _Optional[float] = ...) -> None: ...

class ExportPart(_message.Message):
    __slots__ = ("name", "step", "samples")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    name: str
    step: int
    samples: int
    def __init__(self, name: _Optional[str] = ..., step: _Optional[int] = ..., samples: _Optional[int] = ...) -> None: ...

class ExportAbsence(_message.Message):
    __slots__ = ("name", "why")
    NAME_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    name: str
    why: str
    def __init__(self, name: _Optional[str] = ..., why: _Optional[str] = ...) -> None: ...

class ExportResponse(_message.Message):
    __slots__ = ("path", "problem", "steps", "samples", "parts", "absences", "missing")
    PATH_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    ABSENCES_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    path: bytes
    problem: str
    steps: int
    samples: int
    parts: _containers.RepeatedCompositeFieldContainer[ExportPart]
    absences: _containers.RepeatedCompositeFieldContainer[ExportAbsence]
    missing: str
    def __init__(self, path: _Optional[bytes] = ..., problem: _Optional[str] = ..., steps: _Optional[int] = ..., samples: _Optional[int] = ..., parts: _Optional[_Iterable[_Union[ExportPart, _Mapping]]] = ..., absences: _Optional[_Iterable[_Union[ExportAbsence, _Mapping]]] = ..., missing: _Optional[str] = ...) -> None: ...
