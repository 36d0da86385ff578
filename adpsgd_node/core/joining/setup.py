"""Decide whether two nodes have set up a later training of their scripts alike, so that they may share it.

A difference that their first trainings had, too, is taken as intended: a machine with twice the batch may have twice
the learning rate in each stage. Trials that each machine draws at random differ in another way each time.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

ROUND = "round of the loop"
"""Name of the setting that has a digest of the variables of the loops around a training, such as the fold's number."""
_NOT_COMPARED = ("script",)
_DIGITS = 1e-4
"""Relative difference between two ratios that comes from the rounding of their texts."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The settings of one node's optimizers, as `name=value; ...`. Both are empty for the first training."""

    own: str = ""
    first: str = ""
    """The settings of the script's first training."""


NO_SETUP = Setup()


def values_of(settings: str) -> dict[str, str]:
    """Return the values of `name=value; ...` by name, without one that was cut."""
    pairs = (part.partition("=") for part in settings.split("; ") if "=" in part and not part.endswith("…"))
    return {name: value for name, _, value in pairs}


def differing_names(ours: str, theirs: str) -> list[str]:
    """Return the settings that both texts have, with different values."""
    own, other = values_of(ours), values_of(theirs)
    return [name for name in own if name not in _NOT_COMPARED and other.get(name, own[name]) != own[name]]


def differences(ours: Setup, theirs: Setup) -> list[str]:
    """Describe each setting that keeps two nodes from sharing a training; empty if they may share it."""
    own, own_first, other, other_first = map(values_of, (ours.own, ours.first, theirs.own, theirs.first))
    return [
        name if name == ROUND else f"{name} {own[name]} here, {other[name]} there"
        for name in differing_names(ours.own, theirs.own)
        if not _changes_alike(own_first.get(name), own[name], other_first.get(name), other[name])
    ]


def _changes_alike(own_first: str | None, own: str, other_first: str | None, other: str) -> bool:
    """Return whether both nodes have kept a setting of their first training, or have scaled it by the same factor."""
    if own_first is None or other_first is None:
        return False
    if (own, other) == (own_first, other_first):
        return True
    try:
        # Parameter groups with different values are separated by slashes.
        own_ratios = [float(value) / float(own_first.split("/")[0]) for value in own.split("/")]
        other_ratios = [float(value) / float(other_first.split("/")[0]) for value in other.split("/")]
        return all(math.isclose(one, two, rel_tol=_DIGITS) for one, two in zip(own_ratios, other_ratios, strict=True))
    except (ValueError, ZeroDivisionError):  # no numbers, or not equally many
        return False
