"""Encode and decode the CLI's requests over the unix socket, and the daemon's responses.

In a node's `Status`, the classes `Finding` and `Evidence` explain why the node does not train or exchange.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated

from adpsgd_node.core.encounters import MAX_ENCOUNTERS, Encounter
from adpsgd_node.core.joining.mismatch import name_release
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member, MemberState
from adpsgd_node.core.run.logged_values import MAX_LOGGED, Logged
from adpsgd_node.core.run.script_progress import ProgressUnit, ScriptProgress
from adpsgd_node.errors import WireError
from adpsgd_node.ids import RELEASE, RunId
from adpsgd_node.text import printable
from adpsgd_node.wire import check
from adpsgd_node.wire.membership import MAX_LINE_BYTES, REPORT
from adpsgd_node.wire.rule import (
    ANY_TEXT,
    DETAIL,
    FINITE,
    PATH,
    SHORT_TEXT,
    Rule,
    coder,
    expect,
    form,
    many,
    node,
    only,
    unsent,
)
from adpsgd_node.wire.v1 import admin_pb2, membership_pb2

STATUS_REQUEST = b""
"""A serialized StatusRequest: it has no fields."""

MAX_STATUS_BYTES = 8 << 20
MAX_MEMBERS = 10_000
MAX_CALL_BYTES = 16 << 10
"""Largest message of the other calls: they contain a path, or a sentence about an error."""
MAX_TIMEOUT_S = 7 * 24 * 3600.0
"""Longest timeout that a request may set."""
TIMEOUT: Rule[float] = expect(lambda value: 0 <= value <= MAX_TIMEOUT_S, f"between 0 and {MAX_TIMEOUT_S:g} seconds")

# The node is the user's own, so only the size of the status limits its texts.
_MEMBER = form(
    Member,
    id=node(),
    address=SHORT_TEXT,
    suspected_by=unsent(""),
    compared=unsent(b""),
    votes_end=unsent(0),
)

_WITHIN = only("timeout_s", TIMEOUT)
"""A request to be done within so many seconds; 0: within the daemon's own limit."""
encode_drain_request, decode_drain_request = coder(admin_pb2.DrainRequest, _WITHIN, MAX_CALL_BYTES)
encode_checkpoint_request, decode_checkpoint_request = coder(admin_pb2.CheckpointRequest, _WITHIN, MAX_CALL_BYTES)
encode_invitation, decode_invitation = coder(admin_pb2.InviteResponse, only("command", ANY_TEXT), MAX_STATUS_BYTES)


class OtherReleaseError(WireError):
    """A daemon runs another release than this command, so the fields of its status may have another meaning."""

    def __init__(self, node: str, run: str, version: str) -> None:
        self.node, self.run = node, run
        self.release = printable(name_release(version[:MAX_LINE_BYTES]))
        super().__init__(f"{node} of run {run} runs {self.release}, but this command is of adpsgd-node {RELEASE}")


@dataclass(frozen=True, slots=True)
class Finding:
    """Something that is wrong with a node."""

    kind: str
    """A `telemetry.node_state.Problem`."""
    what: str
    """The problem, as a clause in which the node is "it"."""
    evidence: str = ""
    """The facts behind it, as a sentence; empty if `what` says all."""
    remedy: str = ""
    """What to do; empty if the other texts say it."""

    def __str__(self) -> str:
        return f"{self.what}. {self.evidence}" if self.evidence else self.what


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """Facts about one node. Empty, 0 or NaN: not the case, or unknown."""

    ending: str = ""
    """Why the node is about to end."""
    shut_out: str = ""
    """Why each of the node's seeds did not let it join."""
    disbelief: str = ""
    """The last seed whose key or certificate does not fit this node's, and why."""
    script_pid: int = 0
    """Process id of the training script, whether or not it has joined."""
    script_age_s: float = math.nan
    """Seconds since the script was started."""
    script_end: str = ""
    """How the last script ended."""
    step_age_s: float = math.nan
    """Seconds since the script's last step; NaN: it is not supposed to make steps now."""
    hang: str = ""
    """What the operating system reports about a script that hangs."""
    steps_wait: bool = False
    """Whether the algorithm makes each step wait for other nodes."""
    waits_for: str = ""
    """The node whose model it waits for before its first step, and why."""
    unanswered_pings: int = 0
    """Pings that peers have received from this node since a peer last called it."""
    refused_by: tuple[str, ...] = ()
    """Names of members that refuse what this node sends."""
    averages: bool = True
    """Whether the algorithm averages models during training."""
    exchange_age_s: float = math.nan
    """Seconds since this node last averaged its model with a peer's."""
    certificate_left_s: float = math.nan
    """Seconds until the node's certificate expires; NaN unless its renewal is overdue."""
    processors: float = 0.0
    """Number of processors that exchanges may use while the trainer needs the others; 0: any number."""
    auto: bool = False
    """Whether the node runs with `--auto`, so that advice must fit a script that does not call `join`."""
    unreached: tuple[str, ...] = ()
    """Each live member that has never answered this node, with the addresses that were tried."""
    summary: tuple[str, ...] = ()
    """The lines that say what `--auto` has understood of the script."""
    training: int = 0
    """The number of the script's present training, from its second on."""


NOTHING_KNOWN = Evidence()
"""The evidence of a status that has come as JSON, which leaves it out."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """One member, as the asked node knows it."""

    member: Member
    steps: int
    samples: int
    neighbor: bool
    quarantine: str = ""
    """Why the asked node does not exchange with this member for now; empty: no reason."""
    samples_per_s: float | None = None
    """None: not known yet."""
    heard_s: float | None = None
    """Seconds since the asked node last heard that the member is alive; None: never, or it is the asked node itself."""
    gone_s: float | None = None
    """Seconds since the asked node considers the member dead or gone; None: it is alive."""
    report: SelfReport | None = None
    """The last report that the member sent about itself."""

    @property
    def silent_s(self) -> int | None:
        """Whole seconds since a dead member was last heard, rounded alike in all outputs; None: it is not dead."""
        if self.member.state is not MemberState.DEAD:
            return None
        since_s = self.heard_s if self.heard_s is not None else self.gone_s
        return math.floor((since_s or 0.0) + 0.5)


@dataclass(frozen=True, slots=True)
class Worth:
    """What the machines of a run that uses the gain are worth."""

    gain: float
    """Factor on the script's steps, from a higher learning rate or from outer momentum."""
    speed_up: float
    """How many times as fast as its fastest machine the run advances."""
    fraction: float
    """Part of the run that is done, by weighted samples; 0 without a target."""
    clock_speed_up: float = 0.0
    """How many times as fast as the script without a node the run advances; 0: not known."""
    part: int = 0
    accumulation: int = 0
    """The micro-batches in this node's steps, and in the script's; both 0 if the node makes whole steps."""
    saturated: bool = False
    """Whether a further machine would add little."""

    def __str__(self) -> str:
        part = f", {self.part} of {self.accumulation} micro-batches a step" if self.part else ""
        further = "; a further machine would add little" if self.saturated else ""
        speed_up = self.clock_speed_up or self.speed_up
        return f"{speed_up:.1f} times as fast as one machine, gain {self.gain:.1f}{part}{further}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """The status of one node and of its run."""

    self_member: Member
    run_id: RunId
    version: str
    insecure: bool
    algorithm: str
    topology: str
    codec: str
    uptime_s: float
    step: int
    """Steps of this node; `steps_total` and `samples_total` are those of the whole run."""
    samples: int
    samples_per_s: float
    loss: float
    """NaN: none logged yet."""
    accuracy: float
    """NaN: none logged yet."""
    exchanges_initiated: int
    exchanges_responded: int
    consensus_distance: float
    """Relative distance between the models; NaN: no exchange yet."""
    steps_total: int
    samples_total: int
    samples_target: int
    """0: no target."""
    unsettled: int
    members: tuple[MemberStatus, ...]
    """All known members, the asked node included."""
    http_address: str
    trainer_pid: int
    """0: no trainer attached."""
    trainer_restarts: int
    output: str
    checkpoint: str = ""
    """Folder of the newest checkpoint; empty: none."""
    checkpoint_age_s: float = math.nan
    """NaN: none."""
    stalled: bool = False
    """The script has made no step for far longer than it usually does."""
    busy: str = ""
    """What the script says it does instead of making steps; empty: it has said nothing."""
    credentials: str = ""
    """The key or certificate with which the node authenticates; empty: none."""
    kernels: str = ""
    """What computes the arithmetic of exchanges: `compiled`, or `numpy`."""
    evidence: Evidence = NOTHING_KNOWN
    """Facts that explain why the node does not train or exchange."""
    encounters: tuple[Encounter, ...] = ()
    """Recent exchanges between any two nodes, as far as this node has heard; the latest first."""
    logged: tuple[Logged, ...] = ()
    """The last value of everything that the node's script has logged."""
    findings: tuple[Finding, ...] = ()
    """All that is wrong with this node, the most serious first."""
    averaging: str = ""
    """How often the node averages with others during training, what that costs, and what sets the pace."""
    worth: Worth | None = None
    """None: the run does not use the gain."""
    script: str = ""
    """File or module name of the training script; empty: not known."""
    epochs_done: float = 0.0
    epochs_target: float = 0.0
    """Of the run; 0 also if the length of an epoch is not known."""
    learning_rate: float = 0.0
    """The script's own, of its first parameter group; 0 also if it is not known."""
    sent_bytes: int = 0
    """Bytes of models that the node has sent to others since its start."""
    sent_bytes_per_s: float = 0.0
    """The rate of these in the last minutes."""
    progress: ScriptProgress
    """The run's progress as people see it."""

    @property
    def fraction(self) -> float:
        """Part of the run that is done; 0 without a target. With the gain, `samples_target` is only an estimate."""
        if self.worth is not None:
            return self.worth.fraction
        return min(1.0, self.samples_total / self.samples_target) if self.samples_target else 0.0

    @property
    def problem(self) -> str:
        """Why this node does not take full part in the run; empty: it does."""
        return str(self.findings[0]) if self.findings else ""


@dataclass(frozen=True, slots=True)
class Draining:
    """A daemon's confirmation that it is leaving."""

    pid: int
    """The daemon's process id, as the daemon itself sees it."""
    timeout_s: Annotated[float, TIMEOUT]
    """Seconds after which the daemon has ended at the latest."""


_AMOUNT = expect(lambda value: 0 <= value <= 2**64, "from 0 to 2^64")
_UNIT = expect(lambda value: value <= max(ProgressUnit), "a known unit").after_read(ProgressUnit)
_STATUS = form(
    Status,
    ANY_TEXT,
    self_member=_MEMBER.at("self"),
    output=PATH,
    checkpoint=PATH,
    worth=form(Worth, gain=FINITE, speed_up=FINITE, fraction=FINITE, clock_speed_up=FINITE),
    progress=form(ScriptProgress, ANY_TEXT, unit=_UNIT, done=_AMOUNT, total=_AMOUNT).at("script_progress"),
    members=many(form(MemberStatus, ANY_TEXT, member=_MEMBER, report=REPORT)),
    evidence=form(Evidence, ANY_TEXT, refused_by=many(ANY_TEXT), unreached=many(ANY_TEXT), summary=many(ANY_TEXT)),
    encounters=many(form(Encounter, ANY_TEXT), MAX_ENCOUNTERS),
    logged=many(form(Logged, ANY_TEXT), MAX_LOGGED, "logged values"),
    findings=many(form(Finding, ANY_TEXT)),
)


def encode_status(status: Status) -> bytes:
    """Encode a status as `StatusResponse`."""
    fields = _STATUS.write(status)
    own = membership_pb2.Member(**fields.pop("self"))  # protobuf in pure Python takes no argument of this name
    message = admin_pb2.StatusResponse(**fields)
    message.self.MergeFrom(own)
    return message.SerializeToString()


def decode_status(data: bytes) -> Status:
    """Decode a `StatusResponse`. Raises `OtherReleaseError`, or `WireError` if it is invalid or exceeds a limit."""
    message = check.parsed(admin_pb2.StatusResponse, data, MAX_STATUS_BYTES)
    if message.version != RELEASE:
        name, run_id = check.node_name(message.self.name, "self.name"), check.run_id(message.run_id, "run_id")
        raise OtherReleaseError(name, run_id, message.version)
    if len(message.members) > MAX_MEMBERS:
        raise WireError(f"the status has {len(message.members)} members, more than the {MAX_MEMBERS} that can be read")
    return _STATUS.read(message, "")


encode_draining, decode_draining = coder(admin_pb2.DrainResponse, form(Draining), MAX_CALL_BYTES)


def encode_checkpointed(path: str, problem: str = "") -> bytes:
    """Encode the path of the checkpoint that was written, or the problem that prevented it."""
    return admin_pb2.CheckpointResponse(path=PATH.write(path), problem=DETAIL.write(problem)).SerializeToString()


def decode_checkpointed(data: bytes) -> tuple[str, str]:
    """Decode a `CheckpointResponse`. Returns path and problem, one of them empty. Raises `WireError`."""
    message = check.parsed(admin_pb2.CheckpointResponse, data, MAX_CALL_BYTES)
    if bool(message.path) == bool(message.problem):
        raise WireError("the response to a checkpoint request must have either a path or a problem")
    return PATH.read(message.path, "path"), check.short_text(message.problem, "problem")
