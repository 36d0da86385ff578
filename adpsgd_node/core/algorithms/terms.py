"""Define the training options that all nodes of a run must share."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class TrainingTerms:
    """The options that all nodes of a run share."""

    algorithm: str
    servers: tuple[str, ...] = ()

    def __str__(self) -> str:
        """Format them as command-line options."""
        return f"--algorithm {self.algorithm}" + (" --servers " + ",".join(self.servers) if self.servers else "")
