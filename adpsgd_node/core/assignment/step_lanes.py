"""Give each iteration of a script to one lane, if the script reads its batches in a fixed order.

All nodes then have the same batch in the same iteration, so they share out the iterations as they share the rows of a
stream (`lanes`). A step is one *piece* of work, or several if its micro-batches are divided. Each round of n pieces has
one for each of the n lanes. The lane at which a round begins is drawn, as in a fixed rhythm one node would do all the
work that a script has in every second step.
"""

from __future__ import annotations

import hashlib


def lanes_of_step(run: str, step: int, micro_batches: int, nodes: int) -> list[int]:
    """Return the lane of each micro-batch of a step. The result is the same on all nodes of a run.

    For each lane, all places in the step are equally likely. So the mean of its gradients is that of whole steps.

    micro_batches: 1 if the step is not divided.
    """
    pieces = min(nodes, micro_batches)
    numbers = range(step * pieces, (step + 1) * pieces)
    lanes = [(number + _drawn(run, "round", number // nodes)) % nodes for number in numbers]
    shift = _drawn(run, "step", step) if micro_batches > 1 else 0
    return [lanes[(place + shift) % micro_batches % pieces] for place in range(micro_batches)]


def _drawn(run: str, kind: str, number: int) -> int:
    return int.from_bytes(hashlib.blake2b(f"{run}/{kind}/{number}".encode(), digest_size=8).digest())
