"""Record the run's progress: training speed of each member, exchanges between members, loss and model distance.

A run may last for weeks, so its curves are kept in a limited number of points, which get coarser as the run goes on.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace

from adpsgd_node.core.encounters import Encounters
from adpsgd_node.core.membership.contact import Contact, SelfReport
from adpsgd_node.core.membership.member import Member, Phase
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.core.run.progress import Speeds
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.status.hang_detector import HangDetector
from adpsgd_node.daemon.status.summary import MemberProgress, Summary, summarize
from adpsgd_node.wire.admin import MemberStatus

MAX_POINTS = 240
"""Maximum number of points per number; even. When it is reached, each pair of points becomes one."""


class RunHistory:
    """The run as one node has seen it so far. Call `update` regularly."""

    def __init__(self, encounters: Encounters, hang_detector: HangDetector) -> None:
        self.history = History(("samples", "loss", "consensus_distance"))
        """Curves over the run's samples: mean loss of the members, and distance of the two models averaged last."""
        self.summary = Summary(math.nan, None, math.nan)
        """Summary at the last `update`, for log and metrics."""
        self._encounters = encounters
        self._hang_detector = hang_detector
        self._speeds = Speeds()
        self._updated_at = -math.inf
        self._samples = 0
        """The run's samples at the last point of the curves."""

    def update(self, now: float, swim: Swim, own: SelfReport, *, target_samples: int, distance: float) -> None:
        """Update the curves and the summary from what the membership protocol knows.

        now: the event loop's time. own: this node's report about itself. distance: between the two models that this
        node has averaged last.
        """
        live = swim.live()
        self._speeds.update(now, (swim.progress.of(member.id) for member in live))
        progress = []
        for member in live:
            report = own if member.id == swim.self_member.id else self._read_report(member, swim)
            progress.append(MemberProgress(member, self._speed(member, swim, now), report.loss if report else None))
        self._updated_at = now
        samples = swim.progress.totals().samples
        self.summary = summarize(progress, samples, target_samples)
        if samples == self._samples:
            return  # a run without progress adds no points to the curves
        self._samples = samples
        self.history.note(samples=samples, loss=self.summary.loss, consensus_distance=distance)

    def samples_per_s(self, now: float, swim: Swim) -> float:
        """Return this node's training speed; 0 also while it is not known yet."""
        return self._speed(swim.self_member, swim, now) or 0.0

    def members(
        self, now: float, swim: Swim, engine: ExchangeIO, neighbors: Collection[str], own: SelfReport
    ) -> tuple[MemberStatus, ...]:
        """Return the status of every member.

        neighbors: the names of this node's neighbors. own: this node's report about itself.
        """
        return tuple(
            self._describe(member, swim, now, own, member.name in neighbors, engine.quarantine_of(member.id))
            for member in swim.members()
        )

    def _describe(
        self, member: Member, swim: Swim, now: float, own: SelfReport, is_neighbor: bool, quarantine: str
    ) -> MemberStatus:
        """Return the status of one member. `own` is this node's report about itself."""
        itself = member.id == swim.self_member.id
        contact, gone_since = swim.contacts.of(member.id), swim.gone_since(member.name)
        signs = [at for at in (contact.at if contact else None, self._speeds.grown_at(member.id)) if at is not None]
        entry = swim.progress.of(member.id)
        return MemberStatus(
            member,
            entry.steps,
            entry.samples,
            is_neighbor,
            quarantine,
            samples_per_s=self._speed(member, swim, now),
            heard_s=max(0.0, now - max(signs)) if signs and not itself else None,
            gone_s=None if gone_since is None else max(0.0, now - gone_since),
            report=own if itself else _aged(contact, now),
        )

    def _speed(self, member: Member, swim: Swim, now: float) -> float | None:
        """Return a member's samples per second; 0 if it does not train, None if its speed is not known yet."""
        if not member.live or member.phase is not Phase.TRAINING:
            return 0.0
        speed = self._speeds.of(member.id, now)
        if speed is None or member.id != swim.self_member.id:
            return speed
        return speed * self._hang_detector.relative_speed(now)  # a node notices at once when its own script stops

    def _read_report(self, member: Member, swim: Swim) -> SelfReport | None:
        """Return a member's last report. If it is new, record with whom the member has last exchanged, and when."""
        contact = swim.contacts.of(member.id)
        if contact is None or (report := contact.report) is None:
            return None
        if report.exchanged_with and contact.at >= self._updated_at:
            self._encounters.note(member.name, report.exchanged_with, contact.at - report.exchanged_age_s)
        return report


def _aged(contact: Contact | None, now: float) -> SelfReport | None:
    """Return a member's last report, with the age of its checkpoint as of now."""
    report = None if contact is None else contact.report
    if contact is None or report is None or report.checkpoint_age_s is None:
        return report
    return replace(report, checkpoint_age_s=report.checkpoint_age_s + now - contact.at)


class History:
    """The history of several numbers. Each point is the mean of equally many readings, twice as many after a merge."""

    def __init__(self, names: Sequence[str], limit: int = MAX_POINTS) -> None:
        self._limit = limit
        self._curves: dict[str, list[float | None]] = {name: [] for name in names}
        self._readings: dict[str, list[float | None]] = {name: [] for name in names}  # for the next point
        self._per_point = 1

    def note(self, **values: float) -> None:
        """Add one reading of every number. A value that is not finite counts as unknown."""
        for name, readings in self._readings.items():
            readings.append(values[name] if math.isfinite(values[name]) else None)
        if any(len(readings) < self._per_point for readings in self._readings.values()):
            return
        for name, readings in self._readings.items():
            self._curves[name].append(_mean(readings))
            readings.clear()
        if any(len(points) >= self._limit for points in self._curves.values()):
            self._halve()

    def curves(self) -> dict[str, list[float | None]]:
        """Return the points of each number, oldest first; None where the value was unknown."""
        return {name: points.copy() for name, points in self._curves.items()}

    def _halve(self) -> None:
        """Replace each two neighboring points by their mean. Later points are means of twice as many readings."""
        self._per_point *= 2
        for name, points in self._curves.items():
            self._curves[name] = [_mean(points[at : at + 2]) for at in range(0, len(points), 2)]


def _mean(points: Sequence[float | None]) -> float | None:
    known = [point for point in points if point is not None]
    return sum(known) / len(known) if known else None
