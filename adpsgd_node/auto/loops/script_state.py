"""Hold what rewritten code shares with the node. This module must not import torch before the script has."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol


class EpochLeft(BaseException):
    """Takes a script from the first batch of a trained epoch to the next iteration of its loop; see `leaving`."""


class Driver(Protocol):
    """What rewritten code calls of `driver.PlainDriver`."""

    def holds_back(self, file: str, line: int) -> bool: ...

    def stops(self, file: str, line: int) -> bool: ...

    def left(self, key: str) -> None: ...

    def iteration_began(self) -> None: ...

    def caught(self) -> tuple[type[BaseException], ...]: ...

    def handle(self, error: BaseException | None) -> None: ...


@dataclass(slots=True)
class ScriptState:
    driver: Driver | None = None
    """None until the script has joined."""
    rounds: dict[str, int] = field(default_factory=dict)
    """The rounds that each function's outermost loop has begun, by the loop's key."""
    epoch_loop: str = ""
    """The key of the running loop over epochs, if its epochs are recorded; else empty."""
    is_outside_run: bool = False
    """Whether all that the script trains from here on is outside the run, as a later fold is."""
    exit_cause: int = 0
    """The part of the latest test with several causes that has ended a loop; see `early_stopping`."""


LEAVABLE: set[str] = set()
"""The keys of the loops that catch `EpochLeft`."""
TRAINING_LOOPS: set[str] = set()
"""The key of the training's outermost loop. Of the nested loops of a function, only this one reports its end."""
SCRIPT = ScriptState()
