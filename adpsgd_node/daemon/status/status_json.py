"""Convert a status to and from JSON, as shown by `adpsgd-node status --json` and `/status`."""

from __future__ import annotations

import math
from dataclasses import asdict
from typing import Any

from adpsgd_node.core.encounters import Encounter
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.core.run.script_progress import ProgressUnit, ScriptProgress
from adpsgd_node.daemon.status.problem import problems
from adpsgd_node.daemon.status.summary import by_condition, summary_of
from adpsgd_node.errors import WireError
from adpsgd_node.ids import RELEASE, Address, NodeId
from adpsgd_node.settings.setting import choice
from adpsgd_node.wire.admin import (
    Finding,
    MemberStatus,
    OtherReleaseError,
    Status,
    Worth,
    decode_status,
    encode_status,
)


def to_json(status: Status) -> dict[str, object]:
    """Return a status as a JSON object; values that are not known are null."""
    own = status.self_member
    summary = summary_of(status)
    return {
        "run": status.run_id,
        "node": own.id.name,
        **_member_json(own),
        "version": status.version,
        "insecure": status.insecure,
        "credentials": status.credentials,
        "kernels": status.kernels,
        "algorithm": status.algorithm,
        "topology": status.topology,
        "codec": status.codec,
        "uptime_s": round(status.uptime_s, 3),
        "step": status.step,
        "samples": status.samples,
        "samples_per_s": _finite(status.samples_per_s),
        "loss": _finite(status.loss),
        "accuracy": _finite(status.accuracy),
        "logged": {entry.name: _finite(entry.value) for entry in status.logged},
        "exchanges_initiated": status.exchanges_initiated,
        "exchanges_responded": status.exchanges_responded,
        "averaging": status.averaging or None,
        "worth": status.worth and {name: getattr(status.worth, name) for name in _WORTH},
        **{name: (status.worth and getattr(status.worth, name)) or None for name in _BESIDE_WORTH},
        **{name: _finite(getattr(status, name)) or None for name in _ZERO_IS_NULL},
        "script": status.script or None,
        "consensus_distance": _finite(status.consensus_distance),
        "steps_total": status.steps_total,
        "samples_total": status.samples_total,
        "samples_target": status.samples_target or None,
        "progress": _progress_json(status.progress),
        "unsettled": status.unsettled,
        "problem": status.problem or None,
        "findings": [asdict(finding) for finding in status.findings],
        "http": status.http_address,
        "trainer_pid": status.trainer_pid or None,
        "trainer_restarts": status.trainer_restarts,
        "output": status.output,
        "checkpoint": status.checkpoint or None,
        "checkpoint_age_s": _finite(status.checkpoint_age_s),
        "stalled": status.stalled,
        "busy": status.busy or None,
        "run_samples_per_s": _rounded(_finite(summary.samples_per_s), 1),
        "run_left_s": _rounded(summary.left_s, 1),
        "run_loss": _finite(summary.loss),
        "problems": [
            {"nodes": problem.nodes, "problem": problem.what, "remedy": problem.remedy or None}
            for problem in problems(status)
        ],
        "conditions": [
            {"condition": condition.value, "nodes": [entry.member.name for entry in entries]}
            for condition, entries in by_condition(status.members).items()
        ],
        "members": [_entry_json(entry) for entry in status.members],
        "encounters": [
            {"between": (encounter.one, encounter.other), "age_s": round(encounter.age_s, 1)}
            for encounter in status.encounters
        ],
    }


def from_json(plain: Any) -> Status:
    """Return the status from an object made by `to_json`, without its evidence. Raises as `decode_status`."""
    try:
        if plain["version"] != RELEASE:
            raise OtherReleaseError(plain["node"], plain["run"], plain["version"])
        fields: dict[str, Any] = {name: plain[name] for name in _SAME}
        fields |= {name: math.nan if plain[name] is None else plain[name] for name in _NAN_IS_NULL}
        fields |= {name: plain[name] or "" for name in ("checkpoint", "busy", "script", "averaging")}
        fields |= {name: plain[name] or 0 for name in _ZERO_IS_NULL}
        worth = plain["worth"]
        status = Status(
            **fields,
            self_member=_member(plain, plain["node"]),
            run_id=plain["run"],
            worth=Worth(**worth, **{name: plain[name] for name in _BESIDE_WORTH if plain[name]}) if worth else None,
            samples_target=plain["samples_target"] or 0,
            progress=_progress(plain["progress"]),
            http_address=plain["http"],
            trainer_pid=plain["trainer_pid"] or 0,
            findings=tuple(Finding(**found) for found in plain["findings"]),
            logged=tuple(
                Logged(name, math.nan if value is None else value, 0) for name, value in plain["logged"].items()
            ),
            members=tuple(map(_member_status, plain["members"])),
            encounters=tuple(
                Encounter(one, other, met["age_s"]) for met in plain["encounters"] for one, other in [met["between"]]
            ),
        )
        return decode_status(encode_status(status))  # checks types and limits
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise WireError(f"the answer is not the status of a node ({type(error).__name__}: {error})") from None


def _progress_json(progress: ScriptProgress) -> dict[str, object]:
    return {
        "unit": progress.unit.name.lower(),
        "done": progress.done,
        "total": progress.total or None,
        "percent": progress.percent if progress.total else None,
        "text": progress.position,
        "samples_are_steps": progress.samples_are_steps,
    }


def _progress(plain: Any) -> ScriptProgress:
    unit = ProgressUnit[plain["unit"].upper()]
    return ScriptProgress(unit, plain["done"], plain["total"] or 0.0, plain["samples_are_steps"])


_WORTH = ("gain", "speed_up", "fraction")
"""The keys of the object `worth`. The other fields of a `Worth` stand beside it."""
_BESIDE_WORTH = ("clock_speed_up", "part", "accumulation", "saturated")
_NAN_IS_NULL = ("samples_per_s", "loss", "accuracy", "consensus_distance", "checkpoint_age_s")
"""Fields that are NaN in a status, and null in the JSON object, while they are not known."""
_ZERO_IS_NULL = ("epochs_done", "epochs_target", "learning_rate", "sent_bytes", "sent_bytes_per_s")
"""Fields that are 0 in a status, and null in the JSON object, while they are not known."""
_SAME = (
    *("version", "insecure", "credentials", "kernels", "algorithm", "topology", "codec", "uptime_s", "step", "samples"),
    *("exchanges_initiated", "exchanges_responded", "steps_total", "samples_total", "unsettled", "trainer_restarts"),
    *("output", "stalled"),
)
"""Fields with the same name and value in the JSON object."""


def _member_status(plain: Any) -> MemberStatus:
    """Return a member's status from an object made by `_entry_json`."""
    said: dict[str, Any] = {
        name: plain[name] or "" for name in ("version", "device", "problem", "problem_kind", "busy")
    }
    said |= {name: plain[name] for name in ("loss", "checkpoint_age_s", "stalled")}
    return MemberStatus(
        _member(plain, plain["name"]),
        plain["steps"],
        plain["samples"],
        plain["neighbor"],
        plain["quarantine"] or "",
        samples_per_s=plain["samples_per_s"],
        heard_s=plain["heard_s"],
        gone_s=plain["gone_s"],
        report=SelfReport(**said),
    )


def _member(plain: Any, name: str) -> Member:
    """Return a member from the fields made by `_member_json`."""
    state, phase = (plain[key].upper().replace("-", "_") for key in ("state", "phase"))
    return Member(
        NodeId(name, plain["boot"]),
        Address(plain["address"]),
        plain["incarnation"],
        MemberState[state],
        Phase[phase],
        outbound_only=plain["outbound_only"],
        failed=plain["failed"],
    )


def _entry_json(entry: MemberStatus) -> dict[str, object]:
    """Return a member's status as a JSON object."""
    report = entry.report or SelfReport()
    return {
        "name": entry.member.id.name,
        **_member_json(entry.member),
        "steps": entry.steps,
        "samples": entry.samples,
        "neighbor": entry.neighbor,
        "quarantine": entry.quarantine or None,
        "samples_per_s": _rounded(entry.samples_per_s, 1),
        "heard_s": _rounded(entry.heard_s, 1),
        "gone_s": _rounded(entry.gone_s, 1),
        "silent_s": entry.silent_s,
        "version": report.version or None,
        "device": report.device or None,
        "loss": report.loss,
        "checkpoint_age_s": _rounded(report.checkpoint_age_s, 1),
        "problem": report.problem or None,
        "problem_kind": report.problem_kind or None,
        "stalled": report.stalled,
        "busy": report.busy or None,
    }


def _rounded(value: float | None, digits: int) -> float | None:
    return None if value is None else round(value, digits)


def _finite(value: float) -> float | None:
    """Return None for NaN and infinity, which JSON does not have."""
    return value if math.isfinite(value) else None


def _member_json(member: Member) -> dict[str, object]:
    """Return what membership knows of a member, except its name."""
    return {
        "boot": member.id.boot,
        "address": member.address,
        "incarnation": member.incarnation,
        "state": choice(member.state),
        "phase": choice(member.phase),
        "outbound_only": member.outbound_only,
        "failed": member.failed,
    }
