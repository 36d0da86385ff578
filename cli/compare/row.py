"""Compute throughput, loss and accuracy of one run from the files that its nodes wrote."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from adpsgd_cli.compare.plan import Case, ComparePlan
from adpsgd_cli.demo.cluster import NodeProcess
from adpsgd_cli.demo.verdict import widest_distance, worst_result
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.settings.setting import choice
from adpsgd_node.tasks.history import HISTORY_FILE

FIRST_PART, LAST_PART = 0.1, 0.95
"""Throughput is measured between these fractions of the samples, to leave out start and end."""
FINAL_PART = 0.9
"""The final loss is the mean over the samples after this fraction."""
MAX_LINE_BYTES = 1024


@dataclass(frozen=True, slots=True)
class LossPoint:
    """One line of a node's loss history. `elapsed_s`: since its script started."""

    elapsed_s: float
    samples_total: int
    loss: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """Results of one run; None where they cannot be computed."""

    algorithm: str
    variant: str
    """Label of the variant; empty for the plain algorithm."""
    straggler: str
    """`none`, `10x` if the last node computed 10 times slower, or `link 10x` if its link was 10 times slower."""
    seed: int
    samples_per_s: float | None
    ideal_fraction: float | None
    """`samples_per_s` divided by what nodes that never wait would reach."""
    final_loss: float | None
    test_accuracy: float | None
    test_loss: float | None
    samples_total: int
    train_s: float | None
    """Seconds from the first line of the first node's loss history to the last."""
    consensus_distance: float | None
    complete: bool
    """False when the time limit ended the run."""

    @property
    def title(self) -> str:
        return self.algorithm + (f" ({self.variant})" if self.variant else "")

    def as_dict(self) -> dict[str, object]:
        return asdict(self)


def measure_run(plan: ComparePlan, case: Case, nodes: Sequence[NodeProcess], *, complete: bool) -> Row:
    """Compute the row of one run. Raises `AdpsgdError` when a file cannot be read."""
    histories = [read_history(node.folder / HISTORY_FILE) for node in nodes]
    fast = histories[0]  # the straggler is the last
    rate = _throughput(fast)
    accuracy, loss = worst_result(nodes if complete else ())
    return Row(
        algorithm=choice(case.algorithm),
        variant=case.variant.label if case.variant else "",
        straggler=str(case.condition),
        seed=case.seed,
        samples_per_s=rate,
        ideal_fraction=None if rate is None else rate / plan.ideal_samples_per_s(case.condition),
        final_loss=_final_loss(histories),
        test_accuracy=accuracy,
        test_loss=loss,
        samples_total=max((line.samples_total for history in histories for line in history), default=0),
        train_s=fast[-1].elapsed_s - fast[0].elapsed_s if fast else None,
        consensus_distance=widest_distance([node.model for node in nodes]) if complete else None,
        complete=complete,
    )


def read_history(path: Path) -> list[LossPoint]:
    """Return a node's loss history; empty if there is none. Raises `AdpsgdError` if a line is not valid."""
    lines: list[LossPoint] = []
    try:
        texts = path.read_text().splitlines()
    except FileNotFoundError:
        return lines
    except (OSError, ValueError) as error:
        raise AdpsgdError(f"cannot read {path}: {error}") from None
    for number, text in enumerate(texts, 1):
        try:
            entry = json.loads(text[:MAX_LINE_BYTES])
            loss = math.nan if entry["loss"] is None else float(entry["loss"])
            lines.append(LossPoint(float(entry["elapsed_s"]), int(entry["samples_total"]), loss))
        except (ValueError, KeyError, TypeError, RecursionError):
            if number < len(texts):  # the last one may be cut off: its node was killed
                raise AdpsgdError(
                    f"{path} is damaged, so it cannot be compared: run the comparison again (line {number} is not a "
                    "JSON object with elapsed_s, samples_total and loss)"
                ) from None
    return lines


def _throughput(history: Sequence[LossPoint]) -> float | None:
    """Return the samples per second of the whole run, from one node's history; None if that is too short."""
    last = history[-1].samples_total if history else 0
    middle = [line for line in history if FIRST_PART * last <= line.samples_total <= LAST_PART * last]
    if len(middle) < 2 or middle[-1].elapsed_s <= middle[0].elapsed_s:
        return None
    return (middle[-1].samples_total - middle[0].samples_total) / (middle[-1].elapsed_s - middle[0].elapsed_s)


def _final_loss(histories: Sequence[Sequence[LossPoint]]) -> float | None:
    """Return the mean loss at the end of the run; None if there is none, or one of the losses is not finite."""
    last = max((line.samples_total for history in histories for line in history), default=0)
    final = [line.loss for history in histories for line in history if line.samples_total >= FINAL_PART * last]
    finite = [loss for loss in final if math.isfinite(loss)]
    return statistics.fmean(finite) if finite and len(finite) == len(final) else None
