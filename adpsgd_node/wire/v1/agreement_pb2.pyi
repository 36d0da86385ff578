from adpsgd_node.wire.v1 import membership_pb2 as _membership_pb2
from adpsgd_node.wire.v1 import model_pb2 as _model_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PassReport(_message.Message):
    __slots__ = ("protocol", "run_id", "source", "sequence", "round", "or_later", "schema", "has_arrived", "patience_s", "steps", "saved", "silent")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    OR_LATER_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    HAS_ARRIVED_FIELD_NUMBER: _ClassVar[int]
    PATIENCE_S_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    SAVED_FIELD_NUMBER: _ClassVar[int]
    SILENT_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    source: _membership_pb2.Member
    sequence: int
    round: int
    or_later: bool
    schema: bytes
    has_arrived: bool
    patience_s: float
    steps: int
    saved: int
    silent: _containers.RepeatedCompositeFieldContainer[_membership_pb2.Member]
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., source: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., sequence: _Optional[int] = ..., round: _Optional[int] = ..., or_later: bool = ..., schema: _Optional[bytes] = ..., has_arrived: bool = ..., patience_s: _Optional[float] = ..., steps: _Optional[int] = ..., saved: _Optional[int] = ..., silent: _Optional[_Iterable[_Union[_membership_pb2.Member, _Mapping]]] = ...) -> None: ...

class TreePlace(_message.Message):
    __slots__ = ("key", "nodes", "parent", "children", "steps", "saved_differently")
    KEY_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    PARENT_FIELD_NUMBER: _ClassVar[int]
    CHILDREN_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    SAVED_DIFFERENTLY_FIELD_NUMBER: _ClassVar[int]
    key: int
    nodes: int
    parent: _membership_pb2.Member
    children: _containers.RepeatedCompositeFieldContainer[_membership_pb2.Member]
    steps: int
    saved_differently: str
    def __init__(self, key: _Optional[int] = ..., nodes: _Optional[int] = ..., parent: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., children: _Optional[_Iterable[_Union[_membership_pb2.Member, _Mapping]]] = ..., steps: _Optional[int] = ..., saved_differently: _Optional[str] = ...) -> None: ...

class PassAnswer(_message.Message):
    __slots__ = ("place",)
    PLACE_FIELD_NUMBER: _ClassVar[int]
    place: TreePlace
    def __init__(self, place: _Optional[_Union[TreePlace, _Mapping]] = ...) -> None: ...

class AverageRequest(_message.Message):
    __slots__ = ("run_id", "source", "key")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    run_id: str
    source: _membership_pb2.Member
    key: int
    def __init__(self, run_id: _Optional[str] = ..., source: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., key: _Optional[int] = ...) -> None: ...

class AverageFrame(_message.Message):
    __slots__ = ("request", "chunk", "trailer")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    TRAILER_FIELD_NUMBER: _ClassVar[int]
    request: AverageRequest
    chunk: _model_pb2.FetchChunk
    trailer: _model_pb2.FetchTrailer
    def __init__(self, request: _Optional[_Union[AverageRequest, _Mapping]] = ..., chunk: _Optional[_Union[_model_pb2.FetchChunk, _Mapping]] = ..., trailer: _Optional[_Union[_model_pb2.FetchTrailer, _Mapping]] = ...) -> None: ...

class KeptRequest(_message.Message):
    __slots__ = ("run_id", "source", "schema")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    run_id: str
    source: _membership_pb2.Member
    schema: bytes
    def __init__(self, run_id: _Optional[str] = ..., source: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., schema: _Optional[bytes] = ...) -> None: ...

class KeptModel(_message.Message):
    __slots__ = ("round", "steps")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    round: int
    steps: int
    def __init__(self, round: _Optional[int] = ..., steps: _Optional[int] = ...) -> None: ...

class KeptAnswer(_message.Message):
    __slots__ = ("models",)
    MODELS_FIELD_NUMBER: _ClassVar[int]
    models: _containers.RepeatedCompositeFieldContainer[KeptModel]
    def __init__(self, models: _Optional[_Iterable[_Union[KeptModel, _Mapping]]] = ...) -> None: ...
