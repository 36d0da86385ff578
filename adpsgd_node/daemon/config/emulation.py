"""Define settings that slow nodes down on purpose, for experiments with unequal machines only.

All nodes may get the same entries: each node uses those with its own name.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from adpsgd_node.ids import valid_name
from adpsgd_node.settings.quantity import Megabits, Milliseconds
from adpsgd_node.settings.setting import SettingError

MAX_ENTRIES = 4096
MAX_FACTOR = 10_000.0
MAX_STEP_MS = 3_600_000.0
MAX_LINK_MBPS = 1_000_000.0


@dataclass(frozen=True, slots=True, kw_only=True)
class EmulationConfig:
    """Artificial slowness of computation and network links."""

    is_hidden: ClassVar[bool] = True
    """These options serve experiments and tests; in the help, they would distract those who train."""

    slow: tuple[str, ...] = ()
    """Slow down the computation of these nodes, `NODE=FACTOR,...`: each training step takes FACTOR times as long.
    A node ignores the entries of others."""
    emulate_step_ms: Milliseconds = 0.0
    """Shortest time of a training step in milliseconds, before `--slow` multiplies it; 0: no minimum."""
    slow_link: tuple[str, ...] = ()
    """Divide the bandwidth of these nodes by a factor, in both directions: `NODE=FACTOR,...`. Not for `allreduce`."""
    emulate_link_mbps: Megabits = 0.0
    """Bandwidth limit of each node, in each direction, in megabits per second, before `--slow-link` divides it; 0: no
    limit. Not for `allreduce`."""

    def __post_init__(self) -> None:
        _factors("slow", self.slow)
        _factors("slow_link", self.slow_link)
        for key, value, most, unit in (
            ("emulate_step_ms", self.emulate_step_ms, MAX_STEP_MS, "milliseconds"),
            ("emulate_link_mbps", self.emulate_link_mbps, MAX_LINK_MBPS, "megabits per second"),
        ):
            if not 0 <= value <= most:
                raise SettingError(key, value, f"0 to {most:.0f} {unit}")

    def slow_factor(self, node: str) -> float:
        """Return the factor by which steps of `node` take longer; 1 without an entry."""
        return _factors("slow", self.slow).get(node, 1.0)

    def link_factor(self, node: str) -> float:
        """Return the factor that divides the bandwidth of `node`; 1 without an entry."""
        return _factors("slow_link", self.slow_link).get(node, 1.0)

    @property
    def emulate_step_s(self) -> float:
        return self.emulate_step_ms / 1e3

    @property
    def link_bytes_per_s(self) -> float:
        """Bandwidth limit of every node in each direction; 0: no limit."""
        return self.emulate_link_mbps * 1e6 / 8


def _factors(key: str, entries: Sequence[str]) -> dict[str, float]:
    """Parse `NODE=FACTOR` entries. Raises `SettingError` with the setting `key` and the entry."""
    if len(entries) > MAX_ENTRIES:
        raise SettingError(key, f"{len(entries)} entries", f"at most {MAX_ENTRIES} entries")
    factors: dict[str, float] = {}
    for entry in entries:
        node, _, text = (part.strip() for part in entry.partition("="))
        factor = _number(text)
        if not valid_name(node) or not 1 <= factor <= MAX_FACTOR:
            raise SettingError(
                key, entry, f"NODE=FACTOR, a node's name and a factor from 1 to {MAX_FACTOR:.0f}, such as node-2=3"
            )
        if node in factors:
            raise SettingError(key, entry, f"only one entry for each node, but {node} has two")
        factors[node] = factor
    return factors


def _number(text: str) -> float:
    """Parse a number; return NaN if the text is none, which no range contains."""
    try:
        return float(text)
    except ValueError:
        return math.nan
