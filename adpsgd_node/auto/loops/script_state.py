"""Hold what rewritten code shares with the node. This module must not import torch before the script has."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol


class RoundLeft(BaseException):
    """Takes a script from a trained round of its loop, such as an epoch, to the next; see `leaving` and `rounds`."""


class Leaving(Protocol):
    """What rewritten code calls of the object that records a loop."""

    def round_began(self) -> None: ...

    def caught(self) -> tuple[type[BaseException], ...]: ...

    def handle(self, error: BaseException | None) -> None: ...

    def loop_ended(self) -> None: ...


class Driver(Protocol):
    """What rewritten code calls of `driver.PlainDriver`."""

    def holds_back(self, file: str, line: int) -> bool: ...

    def stops(self, file: str, line: int) -> bool: ...

    def in_trainer(self) -> bool: ...

    def left(self, key: str) -> None: ...

    def raises(self, key: str, error: BaseException | None) -> None: ...


@dataclass(slots=True)
class ScriptState:
    driver: Driver | None = None
    """None until the script has joined."""
    rounds: dict[str, int] = field(default_factory=dict)
    """The rounds that each function's outermost loop has begun, by the loop's key."""
    recorded: dict[str, Leaving] = field(default_factory=dict)
    """The running loops whose rounds are recorded, by their keys: at most one over epochs, and one over steps."""
    exit_cause: int = 0
    """The part of the latest test with several causes that has ended a loop; see `early_stopping`."""


LEAVABLE: set[str] = set()
"""The keys of the loops that catch `RoundLeft`, and are the outermost of their functions."""
NESTED: set[str] = set()
"""The keys of the other loops that catch it."""
TRAINING_LOOPS: set[str] = set()
"""The key of the training's outermost loop. Of the nested loops of a function, only this one reports its end."""
SCRIPT = ScriptState()
