from adpsgd_node.wire.v1 import export_pb2 as _export_pb2
from adpsgd_node.wire.v1 import live_settings_pb2 as _live_settings_pb2
from adpsgd_node.wire.v1 import membership_pb2 as _membership_pb2
from adpsgd_node.wire.v1 import target_pb2 as _target_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MemberStatus(_message.Message):
    __slots__ = ("member", "steps", "samples", "neighbor", "quarantine", "samples_per_s", "heard_s", "gone_s", "report")
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    NEIGHBOR_FIELD_NUMBER: _ClassVar[int]
    QUARANTINE_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_PER_S_FIELD_NUMBER: _ClassVar[int]
    HEARD_S_FIELD_NUMBER: _ClassVar[int]
    GONE_S_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    member: _membership_pb2.Member
    steps: int
    samples: int
    neighbor: bool
    quarantine: str
    samples_per_s: float
    heard_s: float
    gone_s: float
    report: _membership_pb2.SelfReport
    def __init__(self, member: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., steps: _Optional[int] = ..., samples: _Optional[int] = ..., neighbor: bool = ..., quarantine: _Optional[str] = ..., samples_per_s: _Optional[float] = ..., heard_s: _Optional[float] = ..., gone_s: _Optional[float] = ..., report: _Optional[_Union[_membership_pb2.SelfReport, _Mapping]] = ...) -> None: ...

class Encounter(_message.Message):
    __slots__ = ("one", "other", "age_s")
    ONE_FIELD_NUMBER: _ClassVar[int]
    OTHER_FIELD_NUMBER: _ClassVar[int]
    AGE_S_FIELD_NUMBER: _ClassVar[int]
    one: str
    other: str
    age_s: float
    def __init__(self, one: _Optional[str] = ..., other: _Optional[str] = ..., age_s: _Optional[float] = ...) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("self", "run_id", "version", "insecure", "algorithm", "topology", "codec", "uptime_s", "step", "samples", "samples_per_s", "loss", "accuracy", "exchanges_initiated", "exchanges_responded", "consensus_distance", "steps_total", "samples_total", "samples_target", "unsettled", "members", "http_address", "trainer_pid", "trainer_restarts", "output", "checkpoint", "checkpoint_age_s", "stalled", "busy", "credentials", "kernels", "encounters", "evidence", "logged", "findings", "averaging", "worth", "script", "epochs_done", "epochs_target", "learning_rate", "sent_bytes", "sent_bytes_per_s", "script_progress")
    SELF_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    INSECURE_FIELD_NUMBER: _ClassVar[int]
    ALGORITHM_FIELD_NUMBER: _ClassVar[int]
    TOPOLOGY_FIELD_NUMBER: _ClassVar[int]
    CODEC_FIELD_NUMBER: _ClassVar[int]
    UPTIME_S_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_PER_S_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    ACCURACY_FIELD_NUMBER: _ClassVar[int]
    EXCHANGES_INITIATED_FIELD_NUMBER: _ClassVar[int]
    EXCHANGES_RESPONDED_FIELD_NUMBER: _ClassVar[int]
    CONSENSUS_DISTANCE_FIELD_NUMBER: _ClassVar[int]
    STEPS_TOTAL_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_TOTAL_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_TARGET_FIELD_NUMBER: _ClassVar[int]
    UNSETTLED_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    HTTP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    TRAINER_PID_FIELD_NUMBER: _ClassVar[int]
    TRAINER_RESTARTS_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_AGE_S_FIELD_NUMBER: _ClassVar[int]
    STALLED_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    CREDENTIALS_FIELD_NUMBER: _ClassVar[int]
    KERNELS_FIELD_NUMBER: _ClassVar[int]
    ENCOUNTERS_FIELD_NUMBER: _ClassVar[int]
    EVIDENCE_FIELD_NUMBER: _ClassVar[int]
    LOGGED_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    AVERAGING_FIELD_NUMBER: _ClassVar[int]
    WORTH_FIELD_NUMBER: _ClassVar[int]
    SCRIPT_FIELD_NUMBER: _ClassVar[int]
    EPOCHS_DONE_FIELD_NUMBER: _ClassVar[int]
    EPOCHS_TARGET_FIELD_NUMBER: _ClassVar[int]
    LEARNING_RATE_FIELD_NUMBER: _ClassVar[int]
    SENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    SENT_BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    SCRIPT_PROGRESS_FIELD_NUMBER: _ClassVar[int]
    self: _membership_pb2.Member
    run_id: str
    version: str
    insecure: bool
    algorithm: str
    topology: str
    codec: str
    uptime_s: float
    step: int
    samples: int
    samples_per_s: float
    loss: float
    accuracy: float
    exchanges_initiated: int
    exchanges_responded: int
    consensus_distance: float
    steps_total: int
    samples_total: int
    samples_target: int
    unsettled: int
    members: _containers.RepeatedCompositeFieldContainer[MemberStatus]
    http_address: str
    trainer_pid: int
    trainer_restarts: int
    output: bytes
    checkpoint: bytes
    checkpoint_age_s: float
    stalled: bool
    busy: str
    credentials: str
    kernels: str
    encounters: _containers.RepeatedCompositeFieldContainer[Encounter]
    evidence: Evidence
    logged: _containers.RepeatedCompositeFieldContainer[Logged]
    findings: _containers.RepeatedCompositeFieldContainer[Finding]
    averaging: str
    worth: Worth
    script: str
    epochs_done: float
    epochs_target: float
    learning_rate: float
    sent_bytes: int
    sent_bytes_per_s: float
    script_progress: ScriptProgress
    def __init__(self, self_: _Optional[_Union[_membership_pb2.Member, _Mapping]] = ..., run_id: _Optional[str] = ..., version: _Optional[str] = ..., insecure: bool = ..., algorithm: _Optional[str] = ..., topology: _Optional[str] = ..., codec: _Optional[str] = ..., uptime_s: _Optional[float] = ..., step: _Optional[int] = ..., samples: _Optional[int] = ..., samples_per_s: _Optional[float] = ..., loss: _Optional[float] = ..., accuracy: _Optional[float] = ..., exchanges_initiated: _Optional[int] = ..., exchanges_responded: _Optional[int] = ..., consensus_distance: _Optional[float] = ..., steps_total: _Optional[int] = ..., samples_total: _Optional[int] = ..., samples_target: _Optional[int] = ..., unsettled: _Optional[int] = ..., members: _Optional[_Iterable[_Union[MemberStatus, _Mapping]]] = ..., http_address: _Optional[str] = ..., trainer_pid: _Optional[int] = ..., trainer_restarts: _Optional[int] = ..., output: _Optional[bytes] = ..., checkpoint: _Optional[bytes] = ..., checkpoint_age_s: _Optional[float] = ..., stalled: bool = ..., busy: _Optional[str] = ..., credentials: _Optional[str] = ..., kernels: _Optional[str] = ..., encounters: _Optional[_Iterable[_Union[Encounter, _Mapping]]] = ..., evidence: _Optional[_Union[Evidence, _Mapping]] = ..., logged: _Optional[_Iterable[_Union[Logged, _Mapping]]] = ..., findings: _Optional[_Iterable[_Union[Finding, _Mapping]]] = ..., averaging: _Optional[str] = ..., worth: _Optional[_Union[Worth, _Mapping]] = ..., script: _Optional[str] = ..., epochs_done: _Optional[float] = ..., epochs_target: _Optional[float] = ..., learning_rate: _Optional[float] = ..., sent_bytes: _Optional[int] = ..., sent_bytes_per_s: _Optional[float] = ..., script_progress: _Optional[_Union[ScriptProgress, _Mapping]] = ...) -> None: ...

class ScriptProgress(_message.Message):
    __slots__ = ("unit", "done", "total", "samples_are_steps")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_ARE_STEPS_FIELD_NUMBER: _ClassVar[int]
    unit: int
    done: float
    total: float
    samples_are_steps: bool
    def __init__(self, unit: _Optional[int] = ..., done: _Optional[float] = ..., total: _Optional[float] = ..., samples_are_steps: bool = ...) -> None: ...

class Worth(_message.Message):
    __slots__ = ("gain", "speed_up", "fraction", "clock_speed_up", "part", "accumulation", "saturated")
    GAIN_FIELD_NUMBER: _ClassVar[int]
    SPEED_UP_FIELD_NUMBER: _ClassVar[int]
    FRACTION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_SPEED_UP_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    ACCUMULATION_FIELD_NUMBER: _ClassVar[int]
    SATURATED_FIELD_NUMBER: _ClassVar[int]
    gain: float
    speed_up: float
    fraction: float
    clock_speed_up: float
    part: int
    accumulation: int
    saturated: bool
    def __init__(self, gain: _Optional[float] = ..., speed_up: _Optional[float] = ..., fraction: _Optional[float] = ..., clock_speed_up: _Optional[float] = ..., part: _Optional[int] = ..., accumulation: _Optional[int] = ..., saturated: bool = ...) -> None: ...

class Finding(_message.Message):
    __slots__ = ("kind", "what", "evidence", "remedy")
    KIND_FIELD_NUMBER: _ClassVar[int]
    WHAT_FIELD_NUMBER: _ClassVar[int]
    EVIDENCE_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    kind: str
    what: str
    evidence: str
    remedy: str
    def __init__(self, kind: _Optional[str] = ..., what: _Optional[str] = ..., evidence: _Optional[str] = ..., remedy: _Optional[str] = ...) -> None: ...

class Logged(_message.Message):
    __slots__ = ("name", "value", "step")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: float
    step: int
    def __init__(self, name: _Optional[str] = ..., value: _Optional[float] = ..., step: _Optional[int] = ...) -> None: ...

class Evidence(_message.Message):
    __slots__ = ("ending", "shut_out", "disbelief", "script_pid", "script_age_s", "script_end", "step_age_s", "hang", "steps_wait", "waits_for", "unanswered_pings", "refused_by", "averages", "exchange_age_s", "certificate_left_s", "processors", "auto", "unreached", "summary", "training")
    ENDING_FIELD_NUMBER: _ClassVar[int]
    SHUT_OUT_FIELD_NUMBER: _ClassVar[int]
    DISBELIEF_FIELD_NUMBER: _ClassVar[int]
    SCRIPT_PID_FIELD_NUMBER: _ClassVar[int]
    SCRIPT_AGE_S_FIELD_NUMBER: _ClassVar[int]
    SCRIPT_END_FIELD_NUMBER: _ClassVar[int]
    STEP_AGE_S_FIELD_NUMBER: _ClassVar[int]
    HANG_FIELD_NUMBER: _ClassVar[int]
    STEPS_WAIT_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    UNANSWERED_PINGS_FIELD_NUMBER: _ClassVar[int]
    REFUSED_BY_FIELD_NUMBER: _ClassVar[int]
    AVERAGES_FIELD_NUMBER: _ClassVar[int]
    EXCHANGE_AGE_S_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_LEFT_S_FIELD_NUMBER: _ClassVar[int]
    PROCESSORS_FIELD_NUMBER: _ClassVar[int]
    AUTO_FIELD_NUMBER: _ClassVar[int]
    UNREACHED_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    ending: str
    shut_out: str
    disbelief: str
    script_pid: int
    script_age_s: float
    script_end: str
    step_age_s: float
    hang: str
    steps_wait: bool
    waits_for: str
    unanswered_pings: int
    refused_by: _containers.RepeatedScalarFieldContainer[str]
    averages: bool
    exchange_age_s: float
    certificate_left_s: float
    processors: float
    auto: bool
    unreached: _containers.RepeatedScalarFieldContainer[str]
    summary: _containers.RepeatedScalarFieldContainer[str]
    training: int
    def __init__(self, ending: _Optional[str] = ..., shut_out: _Optional[str] = ..., disbelief: _Optional[str] = ..., script_pid: _Optional[int] = ..., script_age_s: _Optional[float] = ..., script_end: _Optional[str] = ..., step_age_s: _Optional[float] = ..., hang: _Optional[str] = ..., steps_wait: bool = ..., waits_for: _Optional[str] = ..., unanswered_pings: _Optional[int] = ..., refused_by: _Optional[_Iterable[str]] = ..., averages: bool = ..., exchange_age_s: _Optional[float] = ..., certificate_left_s: _Optional[float] = ..., processors: _Optional[float] = ..., auto: bool = ..., unreached: _Optional[_Iterable[str]] = ..., summary: _Optional[_Iterable[str]] = ..., training: _Optional[int] = ...) -> None: ...

class DrainRequest(_message.Message):
    __slots__ = ("timeout_s",)
    TIMEOUT_S_FIELD_NUMBER: _ClassVar[int]
    timeout_s: float
    def __init__(self, timeout_s: _Optional[float] = ...) -> None: ...

class DrainResponse(_message.Message):
    __slots__ = ("pid", "timeout_s")
    PID_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_S_FIELD_NUMBER: _ClassVar[int]
    pid: int
    timeout_s: float
    def __init__(self, pid: _Optional[int] = ..., timeout_s: _Optional[float] = ...) -> None: ...

class CheckpointRequest(_message.Message):
    __slots__ = ("timeout_s",)
    TIMEOUT_S_FIELD_NUMBER: _ClassVar[int]
    timeout_s: float
    def __init__(self, timeout_s: _Optional[float] = ...) -> None: ...

class CheckpointResponse(_message.Message):
    __slots__ = ("path", "problem")
    PATH_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    path: bytes
    problem: str
    def __init__(self, path: _Optional[bytes] = ..., problem: _Optional[str] = ...) -> None: ...

class InviteRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class InviteResponse(_message.Message):
    __slots__ = ("command",)
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    command: str
    def __init__(self, command: _Optional[str] = ...) -> None: ...
