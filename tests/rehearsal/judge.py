"""Judge the outcome of a run, and how its counts grow with the layers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from rehearsal.counts import COPIES, KINDS, OTHER_THREADS, STATE_DICTS, WAITS, places
from rehearsal.run import CHECKPOINT, EXCHANGE, USUAL_STEP, Outcome

LEARNT = 0.75
"""Least part of the plain script's fall of the loss that the nodes must reach. Their run is very short, and loses the
steps that the killed node has not passed on."""
MAX_GROWTH = 2.2
"""Most that a count may be multiplied by with twice the layers."""
CALLS_BY_CHANCE = 2
"""Calls of `state_dict()` by which two whole runs may differ: at its end, each node may save its state once more."""


def faults_of(outcome: Outcome, *, on_device: bool) -> Iterator[str]:
    """Yield what is wrong with a run."""
    if not outcome.has_state:
        yield "the restarted node does not have the optimizer's state of its checkpoint"
    if not outcome.plain_loss < outcome.untrained_loss - 1:
        yield "the plain script has learnt too little for a comparison"
    limit = outcome.untrained_loss - LEARNT * (outcome.untrained_loss - outcome.plain_loss)
    if not all(loss <= limit for loss in outcome.losses):
        yield f"the loss of a final model is above {limit:.3f}"
    if found := places(outcome.whole_run, OTHER_THREADS):
        yield f"another thread has called state_dict() or the device: {_most(found)}"
    if on_device and (found := places(outcome.counts[USUAL_STEP], WAITS)):
        yield f"a usual step waits for the device: {_most(found)}"
    if on_device and (found := places(outcome.counts[USUAL_STEP], COPIES)).total() > 1:  # one is that of the loss
        yield f"a usual step copies tensors, so the frozen base may still be leaving the device: {_most(found)}"
    for occasion in (EXCHANGE, CHECKPOINT):
        if on_device and not places(outcome.counts[occasion], COPIES):
            yield f"no copy was counted for {occasion}, so the rehearsal does not see what the node does"


def faults_of_growth(small: Outcome, large: Outcome) -> Iterator[str]:
    """Yield the counts that grow too much from a model to one with twice the layers."""
    for occasion, counts in large.counts.items():
        for kind in KINDS:
            before, after = places(small.counts[occasion], kind), places(counts, kind)
            if after.total() > before.total() * (1 if kind == STATE_DICTS else MAX_GROWTH):
                yield f"{kind} of {occasion}: {before.total()}, then {after.total()}; {_most(after - before)}"
    before, after = (places(one.whole_run, STATE_DICTS) for one in (small, large))
    if after.total() > before.total() + CALLS_BY_CHANCE:
        yield f"{STATE_DICTS} of the whole run: {before.total()}, then {after.total()}; {_most(after - before)}"


def _most(by_place: Counter[str]) -> str:
    return ", ".join(f"{count} in {place}" for place, count in by_place.most_common(3))
