from adpsgd_node.wire.v1 import membership_pb2 as _membership_pb2
from adpsgd_node.wire.v1 import model_pb2 as _model_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SampleNews(_message.Message):
    __slots__ = ("protocol", "run_id", "source", "size", "deal", "claims", "ask", "answer", "order", "batches", "data_sums", "lane", "batch_digests")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    DEAL_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    ASK_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    DATA_SUMS_FIELD_NUMBER: _ClassVar[int]
    LANE_FIELD_NUMBER: _ClassVar[int]
    BATCH_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    source: _membership_pb2.Member
    size: int
    deal: SampleDeal
    claims: _containers.RepeatedCompositeFieldContainer[SampleClaim]
    ask: SampleAsk
    answer: SampleAnswer
    order: int
    batches: int
    data_sums: _model_pb2.DataSums
    lane: SampleLane
    batch_digests: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., source: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., size: _Optional[int] = ..., deal: _Optional[_Union[SampleDeal, _Mapping]] = ..., claims: _Optional[_Iterable[_Union[SampleClaim, _Mapping]]] = ..., ask: _Optional[_Union[SampleAsk, _Mapping]] = ..., answer: _Optional[_Union[SampleAnswer, _Mapping]] = ..., order: _Optional[int] = ..., batches: _Optional[int] = ..., data_sums: _Optional[_Union[_model_pb2.DataSums, _Mapping]] = ..., lane: _Optional[_Union[SampleLane, _Mapping]] = ..., batch_digests: _Optional[_Iterable[int]] = ...) -> None: ...

class SampleLane(_message.Message):
    __slots__ = ("index", "count", "head", "speed", "pace_s", "gifts")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    SPEED_FIELD_NUMBER: _ClassVar[int]
    PACE_S_FIELD_NUMBER: _ClassVar[int]
    GIFTS_FIELD_NUMBER: _ClassVar[int]
    index: int
    count: int
    head: int
    speed: float
    pace_s: float
    gifts: _containers.RepeatedCompositeFieldContainer[SampleGift]
    def __init__(self, index: _Optional[int] = ..., count: _Optional[int] = ..., head: _Optional[int] = ..., speed: _Optional[float] = ..., pace_s: _Optional[float] = ..., gifts: _Optional[_Iterable[_Union[SampleGift, _Mapping]]] = ...) -> None: ...

class SampleGift(_message.Message):
    __slots__ = ("start", "stop", "giver", "taker", "kept")
    START_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    GIVER_FIELD_NUMBER: _ClassVar[int]
    TAKER_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    start: int
    stop: int
    giver: int
    taker: int
    kept: int
    def __init__(self, start: _Optional[int] = ..., stop: _Optional[int] = ..., giver: _Optional[int] = ..., taker: _Optional[int] = ..., kept: _Optional[int] = ...) -> None: ...

class SampleDeal(_message.Message):
    __slots__ = ("term", "dealer", "number", "opened", "floor", "lapses", "repeats")
    TERM_FIELD_NUMBER: _ClassVar[int]
    DEALER_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    OPENED_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    LAPSES_FIELD_NUMBER: _ClassVar[int]
    REPEATS_FIELD_NUMBER: _ClassVar[int]
    term: int
    dealer: _membership_pb2.Member
    number: int
    opened: int
    floor: int
    lapses: _containers.RepeatedCompositeFieldContainer[SampleLapse]
    repeats: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, term: _Optional[int] = ..., dealer: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., number: _Optional[int] = ..., opened: _Optional[int] = ..., floor: _Optional[int] = ..., lapses: _Optional[_Iterable[_Union[SampleLapse, _Mapping]]] = ..., repeats: _Optional[_Iterable[int]] = ...) -> None: ...

class SampleLapse(_message.Message):
    __slots__ = ("node", "number")
    NODE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    node: _membership_pb2.Member
    number: int
    def __init__(self, node: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., number: _Optional[int] = ...) -> None: ...

class SampleClaim(_message.Message):
    __slots__ = ("node", "number", "held", "kept", "trained", "load", "speed", "batch", "asks", "waiting", "heir", "counted")
    NODE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    TRAINED_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    SPEED_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    ASKS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    HEIR_FIELD_NUMBER: _ClassVar[int]
    COUNTED_FIELD_NUMBER: _ClassVar[int]
    node: _membership_pb2.Member
    number: int
    held: _containers.RepeatedScalarFieldContainer[int]
    kept: _containers.RepeatedScalarFieldContainer[int]
    trained: _containers.RepeatedScalarFieldContainer[int]
    load: int
    speed: float
    batch: int
    asks: int
    waiting: _containers.RepeatedScalarFieldContainer[int]
    heir: _membership_pb2.Member
    counted: int
    def __init__(self, node: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., number: _Optional[int] = ..., held: _Optional[_Iterable[int]] = ..., kept: _Optional[_Iterable[int]] = ..., trained: _Optional[_Iterable[int]] = ..., load: _Optional[int] = ..., speed: _Optional[float] = ..., batch: _Optional[int] = ..., asks: _Optional[int] = ..., waiting: _Optional[_Iterable[int]] = ..., heir: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., counted: _Optional[int] = ...) -> None: ...

class SampleAsk(_message.Message):
    __slots__ = ("number",)
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    number: int
    def __init__(self, number: _Optional[int] = ...) -> None: ...

class SampleAnswer(_message.Message):
    __slots__ = ("number", "ranges")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    number: int
    ranges: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, number: _Optional[int] = ..., ranges: _Optional[_Iterable[int]] = ...) -> None: ...
