"""A stand-in for the device mesh of a model that `fully_shard` has sharded among two ranks."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["RANKS", "Mesh"]

RANKS = 2


@dataclass
class Mesh:
    """What a device mesh tells of one rank."""

    rank: int
    ndim: int = 1

    def size(self) -> int:
        return RANKS

    def get_local_rank(self) -> int:
        return self.rank
