"""Reject options that were removed, and explain why."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from adpsgd_node.settings.setting import SettingError

_GONE = "no value, because this option no longer exists: delete this option from your settings"


@dataclass(frozen=True, slots=True, kw_only=True)
class RetiredConfig:
    """Options of version 0.1.0. A settings file that turns them off is still accepted."""

    retired: ClassVar[bool] = True
    """Hidden from `--help`."""

    acceleration: bool = False
    rate_correction: float = 0.0

    def __post_init__(self) -> None:
        if self.acceleration:
            raise SettingError("acceleration", self.acceleration, _GONE)
        if self.rate_correction:
            raise SettingError("rate_correction", self.rate_correction, _GONE)
