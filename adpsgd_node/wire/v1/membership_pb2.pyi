from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MemberState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MEMBER_STATE_UNSPECIFIED: _ClassVar[MemberState]
    MEMBER_STATE_ALIVE: _ClassVar[MemberState]
    MEMBER_STATE_SUSPECT: _ClassVar[MemberState]
    MEMBER_STATE_DEAD: _ClassVar[MemberState]
    MEMBER_STATE_LEFT: _ClassVar[MemberState]

class Phase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PHASE_UNSPECIFIED: _ClassVar[Phase]
    PHASE_JOINING: _ClassVar[Phase]
    PHASE_IDLE: _ClassVar[Phase]
    PHASE_INITIALIZING: _ClassVar[Phase]
    PHASE_TRAINING: _ClassVar[Phase]
    PHASE_SETTLING: _ClassVar[Phase]
    PHASE_AGREED: _ClassVar[Phase]
    PHASE_FINISHED: _ClassVar[Phase]
    PHASE_POISONED: _ClassVar[Phase]
    PHASE_DRAINING: _ClassVar[Phase]

class Buffers(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BUFFERS_AVERAGED: _ClassVar[Buffers]
    BUFFERS_OWN: _ClassVar[Buffers]

class Adascale(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ADASCALE_OFF: _ClassVar[Adascale]
    ADASCALE_ON: _ClassVar[Adascale]

class Cause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CAUSE_NONE: _ClassVar[Cause]
    CAUSE_FIXED_ORDER: _ClassVar[Cause]
    CAUSE_OPTION: _ClassVar[Cause]
    CAUSE_INPUTS: _ClassVar[Cause]
    CAUSE_MODEL_STATE: _ClassVar[Cause]
    CAUSE_LOADER_COUNT: _ClassVar[Cause]
    CAUSE_ROW_TABLE: _ClassVar[Cause]
    CAUSE_ERROR: _ClassVar[Cause]
    CAUSE_EXIT: _ClassVar[Cause]

class RefusalReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REFUSAL_REASON_UNSPECIFIED: _ClassVar[RefusalReason]
    REFUSAL_REASON_RUN: _ClassVar[RefusalReason]
    REFUSAL_REASON_PROTOCOL: _ClassVar[RefusalReason]
    REFUSAL_REASON_NAME_IN_USE: _ClassVar[RefusalReason]
    REFUSAL_REASON_FULL: _ClassVar[RefusalReason]
    REFUSAL_REASON_SCHEMA: _ClassVar[RefusalReason]
MEMBER_STATE_UNSPECIFIED: MemberState
MEMBER_STATE_ALIVE: MemberState
MEMBER_STATE_SUSPECT: MemberState
MEMBER_STATE_DEAD: MemberState
MEMBER_STATE_LEFT: MemberState
PHASE_UNSPECIFIED: Phase
PHASE_JOINING: Phase
PHASE_IDLE: Phase
PHASE_INITIALIZING: Phase
PHASE_TRAINING: Phase
PHASE_SETTLING: Phase
PHASE_AGREED: Phase
PHASE_FINISHED: Phase
PHASE_POISONED: Phase
PHASE_DRAINING: Phase
BUFFERS_AVERAGED: Buffers
BUFFERS_OWN: Buffers
ADASCALE_OFF: Adascale
ADASCALE_ON: Adascale
CAUSE_NONE: Cause
CAUSE_FIXED_ORDER: Cause
CAUSE_OPTION: Cause
CAUSE_INPUTS: Cause
CAUSE_MODEL_STATE: Cause
CAUSE_LOADER_COUNT: Cause
CAUSE_ROW_TABLE: Cause
CAUSE_ERROR: Cause
CAUSE_EXIT: Cause
REFUSAL_REASON_UNSPECIFIED: RefusalReason
REFUSAL_REASON_RUN: RefusalReason
REFUSAL_REASON_PROTOCOL: RefusalReason
REFUSAL_REASON_NAME_IN_USE: RefusalReason
REFUSAL_REASON_FULL: RefusalReason
REFUSAL_REASON_SCHEMA: RefusalReason

class Member(_message.Message):
    __slots__ = ("name", "boot", "address", "incarnation", "state", "phase", "outbound_only", "suspected_by", "failed", "compared", "votes_end")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BOOT_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    OUTBOUND_ONLY_FIELD_NUMBER: _ClassVar[int]
    SUSPECTED_BY_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    COMPARED_FIELD_NUMBER: _ClassVar[int]
    VOTES_END_FIELD_NUMBER: _ClassVar[int]
    name: str
    boot: int
    address: str
    incarnation: int
    state: MemberState
    phase: Phase
    outbound_only: bool
    suspected_by: str
    failed: bool
    compared: bytes
    votes_end: int
    def __init__(self, name: _Optional[str] = ..., boot: _Optional[int] = ..., address: _Optional[str] = ..., incarnation: _Optional[int] = ..., state: _Optional[_Union[MemberState, str]] = ..., phase: _Optional[_Union[Phase, str]] = ..., outbound_only: bool = ..., suspected_by: _Optional[str] = ..., failed: bool = ..., compared: _Optional[bytes] = ..., votes_end: _Optional[int] = ...) -> None: ...

class ProgressEntry(_message.Message):
    __slots__ = ("name", "boot", "steps", "samples", "extra", "exchanges")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BOOT_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    EXTRA_FIELD_NUMBER: _ClassVar[int]
    EXCHANGES_FIELD_NUMBER: _ClassVar[int]
    name: str
    boot: int
    steps: int
    samples: int
    extra: int
    exchanges: int
    def __init__(self, name: _Optional[str] = ..., boot: _Optional[int] = ..., steps: _Optional[int] = ..., samples: _Optional[int] = ..., extra: _Optional[int] = ..., exchanges: _Optional[int] = ...) -> None: ...

class Ping(_message.Message):
    __slots__ = ("sequence", "target", "target_boot")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    TARGET_BOOT_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    target: str
    target_boot: int
    def __init__(self, sequence: _Optional[int] = ..., target: _Optional[str] = ..., target_boot: _Optional[int] = ...) -> None: ...

class Ack(_message.Message):
    __slots__ = ("sequence",)
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    def __init__(self, sequence: _Optional[int] = ...) -> None: ...

class PingRequest(_message.Message):
    __slots__ = ("sequence", "target", "target_boot", "target_address")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    TARGET_BOOT_FIELD_NUMBER: _ClassVar[int]
    TARGET_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    target: str
    target_boot: int
    target_address: str
    def __init__(self, sequence: _Optional[int] = ..., target: _Optional[str] = ..., target_boot: _Optional[int] = ..., target_address: _Optional[str] = ...) -> None: ...

class RunState(_message.Message):
    __slots__ = ("generation", "begun_ms", "target_revision", "target_samples", "finish", "lost_revision", "lost_samples", "lost_steps", "kept_samples", "kept_steps", "kept_by", "buffers", "dataset_size", "choice", "best", "best_since", "earlier_target", "target_steps", "order_seed", "adascale", "real_target", "lost_extra", "plateau", "expects_reference", "reference_batch", "reference_rate", "reference_epoch_steps", "reference_steps", "reference_rows", "divide", "had", "backward_only")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    BEGUN_MS_FIELD_NUMBER: _ClassVar[int]
    TARGET_REVISION_FIELD_NUMBER: _ClassVar[int]
    TARGET_SAMPLES_FIELD_NUMBER: _ClassVar[int]
    FINISH_FIELD_NUMBER: _ClassVar[int]
    LOST_REVISION_FIELD_NUMBER: _ClassVar[int]
    LOST_SAMPLES_FIELD_NUMBER: _ClassVar[int]
    LOST_STEPS_FIELD_NUMBER: _ClassVar[int]
    KEPT_SAMPLES_FIELD_NUMBER: _ClassVar[int]
    KEPT_STEPS_FIELD_NUMBER: _ClassVar[int]
    KEPT_BY_FIELD_NUMBER: _ClassVar[int]
    BUFFERS_FIELD_NUMBER: _ClassVar[int]
    DATASET_SIZE_FIELD_NUMBER: _ClassVar[int]
    CHOICE_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    BEST_SINCE_FIELD_NUMBER: _ClassVar[int]
    EARLIER_TARGET_FIELD_NUMBER: _ClassVar[int]
    TARGET_STEPS_FIELD_NUMBER: _ClassVar[int]
    ORDER_SEED_FIELD_NUMBER: _ClassVar[int]
    ADASCALE_FIELD_NUMBER: _ClassVar[int]
    REAL_TARGET_FIELD_NUMBER: _ClassVar[int]
    LOST_EXTRA_FIELD_NUMBER: _ClassVar[int]
    PLATEAU_FIELD_NUMBER: _ClassVar[int]
    EXPECTS_REFERENCE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_BATCH_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_RATE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_EPOCH_STEPS_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_STEPS_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_ROWS_FIELD_NUMBER: _ClassVar[int]
    DIVIDE_FIELD_NUMBER: _ClassVar[int]
    HAD_FIELD_NUMBER: _ClassVar[int]
    BACKWARD_ONLY_FIELD_NUMBER: _ClassVar[int]
    generation: int
    begun_ms: int
    target_revision: int
    target_samples: int
    finish: Finish
    lost_revision: int
    lost_samples: int
    lost_steps: int
    kept_samples: int
    kept_steps: int
    kept_by: str
    buffers: Buffers
    dataset_size: int
    choice: Choice
    best: _containers.RepeatedCompositeFieldContainer[Best]
    best_since: int
    earlier_target: int
    target_steps: int
    order_seed: int
    adascale: Adascale
    real_target: bool
    lost_extra: int
    plateau: Plateau
    expects_reference: bool
    reference_batch: int
    reference_rate: float
    reference_epoch_steps: int
    reference_steps: int
    reference_rows: int
    divide: Adascale
    had: _containers.RepeatedCompositeFieldContainer[EpochSpan]
    backward_only: Cause
    def __init__(self, generation: _Optional[int] = ..., begun_ms: _Optional[int] = ..., target_revision: _Optional[int] = ..., target_samples: _Optional[int] = ..., finish: _Optional[_Union[Finish, _Mapping]] = ..., lost_revision: _Optional[int] = ..., lost_samples: _Optional[int] = ..., lost_steps: _Optional[int] = ..., kept_samples: _Optional[int] = ..., kept_steps: _Optional[int] = ..., kept_by: _Optional[str] = ..., buffers: _Optional[_Union[Buffers, str]] = ..., dataset_size: _Optional[int] = ..., choice: _Optional[_Union[Choice, _Mapping]] = ..., best: _Optional[_Iterable[_Union[Best, _Mapping]]] = ..., best_since: _Optional[int] = ..., earlier_target: _Optional[int] = ..., target_steps: _Optional[int] = ..., order_seed: _Optional[int] = ..., adascale: _Optional[_Union[Adascale, str]] = ..., real_target: bool = ..., lost_extra: _Optional[int] = ..., plateau: _Optional[_Union[Plateau, _Mapping]] = ..., expects_reference: bool = ..., reference_batch: _Optional[int] = ..., reference_rate: _Optional[float] = ..., reference_epoch_steps: _Optional[int] = ..., reference_steps: _Optional[int] = ..., reference_rows: _Optional[int] = ..., divide: _Optional[_Union[Adascale, str]] = ..., had: _Optional[_Iterable[_Union[EpochSpan, _Mapping]]] = ..., backward_only: _Optional[_Union[Cause, str]] = ...) -> None: ...

class EpochSpan(_message.Message):
    __slots__ = ("first", "end", "node")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    first: int
    end: int
    node: str
    def __init__(self, first: _Optional[int] = ..., end: _Optional[int] = ..., node: _Optional[str] = ...) -> None: ...

class Plateau(_message.Message):
    __slots__ = ("cuts", "calls", "bad", "cooldown", "best", "rate", "recent_cuts")
    CUTS_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    BAD_FIELD_NUMBER: _ClassVar[int]
    COOLDOWN_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    RECENT_CUTS_FIELD_NUMBER: _ClassVar[int]
    cuts: int
    calls: int
    bad: int
    cooldown: int
    best: float
    rate: float
    recent_cuts: int
    def __init__(self, cuts: _Optional[int] = ..., calls: _Optional[int] = ..., bad: _Optional[int] = ..., cooldown: _Optional[int] = ..., best: _Optional[float] = ..., rate: _Optional[float] = ..., recent_cuts: _Optional[int] = ...) -> None: ...

class Best(_message.Message):
    __slots__ = ("score", "samples", "node", "key")
    SCORE_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    score: float
    samples: int
    node: str
    key: int
    def __init__(self, score: _Optional[float] = ..., samples: _Optional[int] = ..., node: _Optional[str] = ..., key: _Optional[int] = ...) -> None: ...

class Choice(_message.Message):
    __slots__ = ("revision", "best")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    revision: int
    best: Best
    def __init__(self, revision: _Optional[int] = ..., best: _Optional[_Union[Best, _Mapping]] = ...) -> None: ...

class Finish(_message.Message):
    __slots__ = ("revision", "samples", "steps", "node", "digest", "extra")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    EXTRA_FIELD_NUMBER: _ClassVar[int]
    revision: int
    samples: int
    steps: int
    node: str
    digest: str
    extra: int
    def __init__(self, revision: _Optional[int] = ..., samples: _Optional[int] = ..., steps: _Optional[int] = ..., node: _Optional[str] = ..., digest: _Optional[str] = ..., extra: _Optional[int] = ...) -> None: ...

class SelfReport(_message.Message):
    __slots__ = ("version", "device", "loss", "checkpoint_age_s", "problem", "stalled", "busy", "exchanged_with", "exchanged_age_s", "problem_kind", "trains", "rates", "batch")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_AGE_S_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    STALLED_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    EXCHANGED_WITH_FIELD_NUMBER: _ClassVar[int]
    EXCHANGED_AGE_S_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_KIND_FIELD_NUMBER: _ClassVar[int]
    TRAINS_FIELD_NUMBER: _ClassVar[int]
    RATES_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    version: str
    device: str
    loss: float
    checkpoint_age_s: float
    problem: str
    stalled: bool
    busy: str
    exchanged_with: str
    exchanged_age_s: float
    problem_kind: str
    trains: str
    rates: _containers.RepeatedCompositeFieldContainer[RateSpan]
    batch: int
    def __init__(self, version: _Optional[str] = ..., device: _Optional[str] = ..., loss: _Optional[float] = ..., checkpoint_age_s: _Optional[float] = ..., problem: _Optional[str] = ..., stalled: bool = ..., busy: _Optional[str] = ..., exchanged_with: _Optional[str] = ..., exchanged_age_s: _Optional[float] = ..., problem_kind: _Optional[str] = ..., trains: _Optional[str] = ..., rates: _Optional[_Iterable[_Union[RateSpan, _Mapping]]] = ..., batch: _Optional[int] = ...) -> None: ...

class RateSpan(_message.Message):
    __slots__ = ("first", "last", "low", "high")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    LOW_FIELD_NUMBER: _ClassVar[int]
    HIGH_FIELD_NUMBER: _ClassVar[int]
    first: int
    last: int
    low: float
    high: float
    def __init__(self, first: _Optional[int] = ..., last: _Optional[int] = ..., low: _Optional[float] = ..., high: _Optional[float] = ...) -> None: ...

class Packet(_message.Message):
    __slots__ = ("protocol", "run_id", "source", "updates", "progress", "ping", "ack", "ping_request", "run", "report", "call_back")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    UPDATES_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    PING_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    PING_REQUEST_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    CALL_BACK_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    source: Member
    updates: _containers.RepeatedCompositeFieldContainer[Member]
    progress: _containers.RepeatedCompositeFieldContainer[ProgressEntry]
    ping: Ping
    ack: Ack
    ping_request: PingRequest
    run: RunState
    report: SelfReport
    call_back: bool
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., source: _Optional[_Union[Member, _Mapping]] = ..., updates: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., progress: _Optional[_Iterable[_Union[ProgressEntry, _Mapping]]] = ..., ping: _Optional[_Union[Ping, _Mapping]] = ..., ack: _Optional[_Union[Ack, _Mapping]] = ..., ping_request: _Optional[_Union[PingRequest, _Mapping]] = ..., run: _Optional[_Union[RunState, _Mapping]] = ..., report: _Optional[_Union[SelfReport, _Mapping]] = ..., call_back: bool = ...) -> None: ...

class Refusal(_message.Message):
    __slots__ = ("reason", "detail")
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    reason: RefusalReason
    detail: str
    def __init__(self, reason: _Optional[_Union[RefusalReason, str]] = ..., detail: _Optional[str] = ...) -> None: ...

class JoinRequest(_message.Message):
    __slots__ = ("protocol", "run_id", "source", "progress", "members", "run", "version")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    source: Member
    progress: _containers.RepeatedCompositeFieldContainer[ProgressEntry]
    members: _containers.RepeatedCompositeFieldContainer[Member]
    run: RunState
    version: str
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., source: _Optional[_Union[Member, _Mapping]] = ..., progress: _Optional[_Iterable[_Union[ProgressEntry, _Mapping]]] = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., run: _Optional[_Union[RunState, _Mapping]] = ..., version: _Optional[str] = ...) -> None: ...

class JoinResponse(_message.Message):
    __slots__ = ("refusal", "source", "members", "progress", "run", "protocol", "version")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    refusal: Refusal
    source: Member
    members: _containers.RepeatedCompositeFieldContainer[Member]
    progress: _containers.RepeatedCompositeFieldContainer[ProgressEntry]
    run: RunState
    protocol: int
    version: str
    def __init__(self, refusal: _Optional[_Union[Refusal, _Mapping]] = ..., source: _Optional[_Union[Member, _Mapping]] = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., progress: _Optional[_Iterable[_Union[ProgressEntry, _Mapping]]] = ..., run: _Optional[_Union[RunState, _Mapping]] = ..., protocol: _Optional[int] = ..., version: _Optional[str] = ...) -> None: ...

class DeliverResponse(_message.Message):
    __slots__ = ("packets",)
    PACKETS_FIELD_NUMBER: _ClassVar[int]
    packets: _containers.RepeatedCompositeFieldContainer[Packet]
    def __init__(self, packets: _Optional[_Iterable[_Union[Packet, _Mapping]]] = ...) -> None: ...

class DialBackRequest(_message.Message):
    __slots__ = ("protocol", "run_id", "source", "port")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    source: str
    port: int
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., source: _Optional[str] = ..., port: _Optional[int] = ...) -> None: ...

class DialBackResponse(_message.Message):
    __slots__ = ("refusal", "caller", "time_ms")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    refusal: Refusal
    caller: str
    time_ms: int
    def __init__(self, refusal: _Optional[_Union[Refusal, _Mapping]] = ..., caller: _Optional[str] = ..., time_ms: _Optional[int] = ...) -> None: ...

class NodeName(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class ProjectCode(_message.Message):
    __slots__ = ("script", "files", "arguments", "packages", "key_id")
    class FilesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    class ArgumentsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    class PackagesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    SCRIPT_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    PACKAGES_FIELD_NUMBER: _ClassVar[int]
    KEY_ID_FIELD_NUMBER: _ClassVar[int]
    script: str
    files: _containers.ScalarMap[str, bytes]
    arguments: _containers.ScalarMap[str, bytes]
    packages: _containers.ScalarMap[str, str]
    key_id: bytes
    def __init__(self, script: _Optional[str] = ..., files: _Optional[_Mapping[str, bytes]] = ..., arguments: _Optional[_Mapping[str, bytes]] = ..., packages: _Optional[_Mapping[str, str]] = ..., key_id: _Optional[bytes] = ...) -> None: ...

class CodeRequest(_message.Message):
    __slots__ = ("protocol", "run_id", "own")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    OWN_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    own: ProjectCode
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., own: _Optional[_Union[ProjectCode, _Mapping]] = ...) -> None: ...

class UploadPiece(_message.Message):
    __slots__ = ("run_id", "padding")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    PADDING_FIELD_NUMBER: _ClassVar[int]
    run_id: str
    padding: bytes
    def __init__(self, run_id: _Optional[str] = ..., padding: _Optional[bytes] = ...) -> None: ...
