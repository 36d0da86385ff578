"""Provide the random seeds of a trainer: the run's seed for the order of the data, and seeds derived from others.

All nodes must shuffle with the same seed. `RunSeed` learns that seed from the daemon, and proposes the script's own
seed if the run has none yet.

`seed_of` derives a seed from names and numbers. That gives, for example, seeds that differ by node, but stay the same
when a script starts again.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable

import torch

from adpsgd_node.core.assignment.order_seed import OPEN_SEED, SEEDS, decode_seed, encode_seed
from adpsgd_node.model_buffer.assigned_table import AssignedTable

POLL_S = 0.005
WAIT_LIMIT_S = 60.0
"""Longest wait for the run's seed. A daemon answers within seconds. A rank waits this long only if it has a loader that
shuffles, and rank 0 has none."""

Agree = Callable[[Callable[[], int]], int | None]
"""A function that returns the run's seed, given a function that returns the script's own seed. It returns None if the
run is a stored one whose order has no seed."""

_BYTES = 4
"""numpy.random.seed takes no more than 32 bits."""


def own_choice(propose: Callable[[], int]) -> int:
    """Return the script's own seed. This is the `Agree` of a node that starts a run, and has nobody to ask."""
    return propose()


def chosen_seed(seed: int | None = None) -> int:
    """Return `seed`, by default that of torch's global generator, if the script has chosen it; otherwise 0.

    torch does not record whether a seed was set. Without a seed it draws 64 random bits, which are above `SEEDS` in all
    but one of 65,536 starts, whereas the seeds that people choose are small.
    """
    seed = torch.initial_seed() if seed is None else seed
    return seed if 0 <= seed < SEEDS else 0


class RunSeed:
    """Gets the run's seed from the daemon, for one process of a script. An instance is an `Agree`."""

    def __init__(
        self,
        assigned: AssignedTable,
        wake: Callable[[], None] | None,
        check: Callable[[], None],
        ended: Callable[[], bool],
    ) -> None:
        """Read the seed from the table `assigned`, which the daemon shares with the trainer.

        wake: makes the daemon read the table; None for a rank other than 0, which only reads the seed.
        check: raises if the daemon is gone.
        ended: returns whether no answer can come any more.
        """
        self._assigned = assigned
        self._wake = wake
        self._check = check
        self._ended = ended
        self._number = OPEN_SEED

    def __call__(self, propose: Callable[[], int]) -> int | None:
        """Return the run's seed. If the run has none yet, propose the result of `propose` to the daemon.

        The call then waits until the daemon has fixed the seed, or has heard it from another node.
        """
        if self._number == OPEN_SEED:
            self._number = self._assigned.run_seed
        if self._number == OPEN_SEED:
            self._number = self._wait(encode_seed(propose()))
        return decode_seed(self._number)

    def _wait(self, own: int) -> int:
        """Wait for the run's seed, and return it encoded; return the encoded seed `own` if no answer comes."""
        until = time.monotonic() + WAIT_LIMIT_S
        while (number := self._assigned.run_seed) == OPEN_SEED:
            if self._ended() or time.monotonic() > until:
                return own
            if self._wake is not None:
                self._assigned.proposed_seed = own
                self._wake()  # each time, as the daemon checks what it has heard only when the trainer wakes it
            self._check()
            time.sleep(POLL_S)  # shared memory wakes nobody
        return number


def seed_of(*parts: str | int) -> int:
    """Return a seed from 0 to 2**32 - 1 derived from `parts`; the same parts give the same seed."""
    text = "\0".join(map(str, parts))
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:_BYTES], "little")
