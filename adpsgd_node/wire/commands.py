"""Encode and decode the commands that the CLI sends to a running node over the unix socket, and the responses.

The commands export the average of the run's models, change settings of the node, and change the run's target.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated

from adpsgd_node.errors import WireError
from adpsgd_node.system.utf8 import as_utf8
from adpsgd_node.wire import check
from adpsgd_node.wire.admin import MAX_MEMBERS, MAX_STATUS_BYTES, TIMEOUT
from adpsgd_node.wire.rule import DETAIL, NAME, PATH, SHORT_TEXT, TOTAL, Rule, coder, form, many, only
from adpsgd_node.wire.v1 import export_pb2, live_settings_pb2, target_pb2

MAX_WHY_LENGTH = 300
"""Longest reason why one member is absent, in characters: a response may have thousands of them."""
_ABSENCE: Rule[tuple[str, str]] = Rule(
    lambda absence, path: (NAME.read(absence.name, f"{path}.name"), SHORT_TEXT.read(absence.why, f"{path}.why")),
    lambda absence: {"name": absence[0], "why": as_utf8(absence[1][:MAX_WHY_LENGTH])},
)

MAX_BYTES = 4 << 10
encode_live_settings_response, decode_live_settings_response = coder(
    live_settings_pb2.LiveSettingsResponse, only("problem", DETAIL), MAX_BYTES
)
"""The response says why the settings were not changed; it is empty if they were."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportRequest:
    """Asks a daemon for the average of its run's models."""

    path: Annotated[str, PATH] = ""
    """Absolute path of the file to write; empty: a file in the node's output folder."""
    timeout_s: Annotated[float, TIMEOUT] = 0.0
    """0: the daemon's default."""


@dataclass(frozen=True, slots=True)
class ExportPart:
    """One node whose model is in the average, and how far it had trained."""

    name: Annotated[str, NAME]
    step: int
    samples: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Exported:
    """The file that was written, or why there is none."""

    path: Annotated[str, PATH] = ""
    problem: Annotated[str, DETAIL] = ""
    steps: int = 0
    """Steps of the whole run."""
    samples: int = 0
    parts: Annotated[tuple[ExportPart, ...], many(form(ExportPart), MAX_MEMBERS)] = ()
    absences: Annotated[tuple[tuple[str, str], ...], many(_ABSENCE, MAX_MEMBERS)] = ()
    """Names of the members whose models are not in the average, each with the reason."""
    missing: Annotated[str, DETAIL] = ""
    """Tensors that the file lacks because only training scripts have them; empty: none."""


def _consistent(exported: Exported) -> Exported:
    if bool(exported.path) == bool(exported.problem):
        raise WireError("the response to an export must have either a path or a problem")
    check.at_most(len(exported.parts) + len(exported.absences), MAX_MEMBERS, "members of an export")
    return exported


encode_export_request, decode_export_request = coder(export_pb2.ExportRequest, form(ExportRequest), MAX_STATUS_BYTES)
encode_exported, decode_exported = coder(
    export_pb2.ExportResponse, form(Exported).after_read(_consistent), MAX_STATUS_BYTES
)


@dataclass(frozen=True, slots=True, kw_only=True)
class LiveSettings:
    """New values of a node's settings; empty, or None: unchanged."""

    log_level: str = ""
    log_format: str = ""
    max_bandwidth: int | None = None


encode_live_settings, decode_live_settings = coder(live_settings_pb2.LiveSettings, form(LiveSettings), MAX_BYTES)


@dataclass(frozen=True, slots=True, kw_only=True)
class TargetChange:
    """The new target of a run: either samples or epochs. The other one is 0."""

    samples: Annotated[int, TOTAL] = 0
    epochs: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class TargetChanged:
    samples: int = 0
    before: int = 0
    """The target before the change; 0: none."""
    problem: Annotated[str, DETAIL] = ""
    """Why the target was not changed; empty: it was."""


def _one_target(change: TargetChange) -> TargetChange:
    if not 0 <= change.epochs < math.inf or bool(change.samples) == bool(change.epochs):
        raise WireError("to change the target, give a number above 0 of either samples or epochs")
    return change


encode_target_change, decode_target_change = coder(
    target_pb2.TargetRequest, form(TargetChange).after_read(_one_target), MAX_BYTES
)
encode_target_changed, decode_target_changed = coder(target_pb2.TargetResponse, form(TargetChanged), MAX_BYTES)
