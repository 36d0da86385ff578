"""Define the latest value of a metric that a script logs, and how many of these a node shows."""

from __future__ import annotations

from dataclasses import dataclass

MAX_LOGGED = 64
"""Maximum number of names that one script may log. Further ones are ignored."""
MAX_LOGGED_NAME_BYTES = 96
"""Maximum length of such a name in UTF-8. A longer one is ignored, as a shortened one could equal another name."""


@dataclass(frozen=True, slots=True)
class Logged:
    """The latest value logged under one name."""

    name: str
    value: float
    """May be NaN or infinite."""
    step: int
    """Number of steps that all nodes of the run together had made when it was logged."""
