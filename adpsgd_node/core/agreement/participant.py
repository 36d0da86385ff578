"""Define the state machine of one node's part in the rounds.

    idle --Arrived--> waiting --a place with other nodes--> averaging --Averaged--> idle

A node that misses the round, or reaches a time limit, goes back to idle from either state. Each `Arrived` leads to
exactly one `Conclude`, at the latest when its allowance ends.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace

from adpsgd_node.core.agreement.budget import Allowance
from adpsgd_node.core.agreement.message import ALONE, MAX_SILENT, NO_ROUND, Place, Report
from adpsgd_node.ids import NodeId


class Outcome(enum.IntEnum):
    """How a round has ended for one node."""

    AGREED = 1
    MISSED = 2
    """No other node has arrived in time, or the others had not waited for this one."""
    FAILED = 3
    """The transfer has broken off or taken too long, or its result cannot be used."""


@dataclass(frozen=True, slots=True)
class MembersChanged:
    members: tuple[NodeId, ...]
    """The nodes that may take part, the preferred coordinator first."""


@dataclass(frozen=True, slots=True)
class PassChanged:
    """The script trains toward a round; see `Report`. With `NO_ROUND`, it takes part in none, and stops waiting."""

    round: int
    schema: bytes = b""
    or_later: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Arrived:
    """The script has come to a round, and waits. `Report` explains the fields."""

    round: int
    schema: bytes
    allowance: Allowance
    steps: int = 0
    saved: int = 0


@dataclass(frozen=True, slots=True)
class Call:
    """Send a report to a coordinator. `Answered` or `Unanswered` follows within `CALL_S`."""

    coordinator: NodeId
    report: Report


@dataclass(frozen=True, slots=True)
class Answered:
    call: Call
    place: Place | None
    """None if the round has not begun yet."""


@dataclass(frozen=True, slots=True)
class Unanswered:
    call: Call


@dataclass(frozen=True, slots=True)
class Average:
    """Average with the neighbors in a tree. `Averaged` follows, unless a `Conclude` comes first."""

    place: Place
    until: float


@dataclass(frozen=True, slots=True)
class Averaged:
    key: int
    has_mean: bool


@dataclass(frozen=True, slots=True)
class Conclude:
    """End the script's wait. Unless the nodes have agreed, break off the transfer."""

    outcome: Outcome
    place: Place
    waited_s: float
    """The time until the node had its place, or has given up without one."""


Event = MembersChanged | PassChanged | Arrived | Answered | Unanswered | Averaged
Effect = Call | Average | Conclude


@dataclass(slots=True)
class _Attempt:
    """The round for which the script waits."""

    began: float
    allowance: Allowance
    deadline: float
    place: Place | None = None
    placed_at: float = 0.0


class Participant:
    """The state machine of one node."""

    def __init__(self, own: NodeId) -> None:
        self._members: tuple[NodeId, ...] = ()
        self._report = Report(source=own, sequence=1)
        self._told: NodeId | None = None
        """The coordinator to which `_report` was sent."""
        self._attempt: _Attempt | None = None

    def handle(self, event: Event, now: float) -> list[Effect]:
        match event:
            case MembersChanged(members):
                self._members = members
                return self._tell(now) if self._coordinator() != self._told else []
            case PassChanged(number, schema, or_later):
                given_up = self._conclude(Outcome.MISSED, now)
                # A coordinator that was silent gets another chance with each pass, so that the nodes do not stay split.
                self._change(round=number, or_later=or_later, schema=schema, has_arrived=False, silent=())
                return [*given_up, *self._tell(now)]
            case Arrived():
                return self._arrive(event, now)
            case Answered(call, place):
                return self._answered(place, now) if self._is_current(call) else []
            case Unanswered(call):
                return self._try_next(call.coordinator, now) if self._is_current(call) else []
            case Averaged(key, has_mean):
                place = None if self._attempt is None else self._attempt.place
                if place is None or place.key != key:
                    return []
                return self._conclude(Outcome.AGREED if has_mean else Outcome.FAILED, now)

    def deadline(self) -> float | None:
        return None if self._attempt is None else self._attempt.deadline

    def expire(self, now: float) -> list[Effect]:
        if self._attempt is None:
            return []
        return self._conclude(Outcome.FAILED, now) if self._attempt.place else self._give_up(now)

    def _arrive(self, arrived: Arrived, now: float) -> list[Effect]:
        earlier = self._conclude(Outcome.MISSED, now)
        self._attempt = _Attempt(now, arrived.allowance, now + arrived.allowance.limit_s)
        self._change(silent=())  # the coordinator may only have been busy, and the other nodes then report to it
        self._change(
            round=arrived.round, schema=arrived.schema, has_arrived=True, steps=arrived.steps, saved=arrived.saved
        )
        return [*earlier, *self._tell(now)]

    def _answered(self, place: Place | None, now: float) -> list[Effect]:
        attempt = self._attempt
        if attempt is None or attempt.place is not None:
            return []
        if place is None:
            return self._tell(now)
        # The coordinator expects nothing more of this node, but the next coordinator must not see an arrival.
        self._change(round=NO_ROUND, has_arrived=False)
        if place.nodes < 2:
            return self._conclude(Outcome.MISSED, now)
        attempt.place, attempt.placed_at = place, now
        attempt.deadline = min(attempt.deadline, now + attempt.allowance.transfer_s)
        return [Average(place, attempt.deadline)]

    def _try_next(self, silent: NodeId, now: float) -> list[Effect]:
        if len(self._report.silent) == MAX_SILENT:
            return self._give_up(now) if self._report.has_arrived else []
        self._change(silent=(*self._report.silent, silent))
        return self._tell(now)

    def _give_up(self, now: float) -> list[Effect]:
        """Stop waiting for a place, and tell the coordinator."""
        concluded = self._conclude(Outcome.MISSED, now)
        self._change(round=NO_ROUND, has_arrived=False)
        return [*concluded, *self._tell(now)]

    def _conclude(self, outcome: Outcome, now: float) -> list[Effect]:
        attempt, self._attempt = self._attempt, None
        if attempt is None:
            return []
        waited_until = now if attempt.place is None else attempt.placed_at
        return [Conclude(outcome, attempt.place or ALONE, waited_until - attempt.began)]

    def _change(self, **fields: object) -> None:
        self._report = replace(self._report, sequence=self._report.sequence + 1, **fields)  # type: ignore[arg-type]

    def _coordinator(self) -> NodeId | None:
        return next((node for node in self._members if node not in self._report.silent), None)

    def _tell(self, now: float) -> list[Effect]:
        """Send the present report to the coordinator."""
        self._told = self._coordinator()
        if self._told is None:
            return self._give_up(now) if self._report.has_arrived else []
        attempt, patience_s = self._attempt, 0.0
        if attempt is not None:
            patience_s = max(0.0, attempt.began + attempt.allowance.patience_s - now)
        return [Call(self._told, replace(self._report, patience_s=patience_s))]

    def _is_current(self, call: Call) -> bool:
        return (call.coordinator, call.report.sequence) == (self._told, self._report.sequence)
