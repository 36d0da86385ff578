"""Encode and decode settings of a running node that the CLI changes over the unix socket."""

from __future__ import annotations

from dataclasses import dataclass

from adpsgd_node.wire.rule import DETAIL, coder, form, only
from adpsgd_node.wire.v1 import live_settings_pb2

MAX_BYTES = 4 << 10


@dataclass(frozen=True, slots=True, kw_only=True)
class LiveSettings:
    """New values of a node's settings; empty, or None: unchanged."""

    log_level: str = ""
    log_format: str = ""
    max_bandwidth: int | None = None


encode_live_settings, decode_live_settings = coder(live_settings_pb2.LiveSettings, form(LiveSettings), MAX_BYTES)
encode_live_settings_response, decode_live_settings_response = coder(
    live_settings_pb2.LiveSettingsResponse, only("problem", DETAIL), MAX_BYTES
)
"""The response says why the settings were not changed; it is empty if they were."""
