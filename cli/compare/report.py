"""Compute the results of a comparison, and write them as a table, JSON, CSV and plots.

Each run becomes a `Row`, whose throughput, loss and accuracy come from the files that the run's nodes wrote.
"""

from __future__ import annotations

import csv
import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from statistics import fmean
from typing import Any

from adpsgd_cli.compare.plan import Case, ComparePlan
from adpsgd_cli.demo.cluster import NodeProcess
from adpsgd_cli.demo.verdict import widest_distance, worst_result
from adpsgd_node.daemon.config.settings import AlgorithmName
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.settings.setting import choice
from adpsgd_node.system.utf8 import as_utf8
from adpsgd_node.tasks.history import HISTORY_FILE

SIZE_INCHES = (10.0, 12.0)
DOTS_PER_INCH = 110
DASHES = ("-", "--", "-.", ":")
MAX_POINTS = 150
"""Most points of one curve."""
FILES = ("report.md", "report.json", "report.csv", "report.png")

FIRST_PART, LAST_PART = 0.1, 0.95
"""Throughput is measured between these fractions of the samples, to leave out start and end."""
LATEST_FIRST_PART = 0.75
"""That measurement waits for the first step of every node, but not beyond this fraction."""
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
    rate = _throughput(fast, max((history[0].samples_total for history in histories if history), default=0))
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


def _throughput(history: Sequence[LossPoint], all_began: int) -> float | None:
    """Return the samples per second of the whole run, from one node's history; None if that is too short.

    all_began: the run's samples when the last node made its first step. An asynchronous run trains while other nodes
        still import PyTorch, so its speed before that point is not that of all nodes.
    """
    last = history[-1].samples_total if history else 0
    first = min(max(FIRST_PART * last, all_began), LATEST_FIRST_PART * last)
    middle = [line for line in history if first <= line.samples_total <= LAST_PART * last]
    if len(middle) < 2 or middle[-1].elapsed_s <= middle[0].elapsed_s:
        return None
    return (middle[-1].samples_total - middle[0].samples_total) / (middle[-1].elapsed_s - middle[0].elapsed_s)


def _final_loss(histories: Sequence[Sequence[LossPoint]]) -> float | None:
    """Return the mean loss at the end of the run; None if there is none, or one of the losses is not finite."""
    last = max((line.samples_total for history in histories for line in history), default=0)
    final = [line.loss for history in histories for line in history if line.samples_total >= FINAL_PART * last]
    finite = [loss for loss in final if math.isfinite(loss)]
    return statistics.fmean(finite) if finite and len(finite) == len(final) else None


class Report:
    """The rows of a comparison, written to the output folder after each."""

    def __init__(self, plan: ComparePlan) -> None:
        self._plan = plan
        self._rows: list[Row] = []
        self._histories: dict[Case, Sequence[LossPoint]] = {}
        self._folder = plan.output.absolute()
        self._folder.mkdir(parents=True, exist_ok=True)

    def keep(self, case: Case, history: Sequence[LossPoint]) -> None:
        """Store the loss history of a run's first node, for the plots."""
        self._histories[case] = history

    def add(self, row: Row) -> None:
        """Add a row, and write all files again."""
        self._rows.append(row)
        markdown, as_json, as_csv, plot = (self._folder / name for name in FILES)
        markdown.write_text(as_utf8(self.markdown()) + "\n")
        as_json.write_text(json.dumps(self.result(), indent=1) + "\n")
        with as_csv.open("w", newline="") as file:
            writer = csv.DictWriter(file, [field.name for field in fields(Row)])
            writer.writeheader()
            writer.writerows(row.as_dict() for row in self._rows)
        draw(self._rows, self._histories, plot)

    def result(self) -> dict[str, object]:
        """Return options and rows, ready for JSON."""
        plan = self._plan
        return {
            "nodes": plan.nodes,
            "task": str(plan.task),
            "topology": choice(plan.topology),
            "samples": plan.samples,
            "shard": plan.shard,
            "task_options": " ".join(plan.task_options),
            "lr": {choice(algorithm): rate for algorithm, rate in plan.lr.items()},
            "emulate_step_ms": plan.emulate_step_ms,
            "link_mbps": plan.link_mbps,
            "options": " ".join(plan.common.options) if plan.common else "",
            "variants": {variant.label: " ".join(variant.options) for variant in plan.variants},
            "rows": [row.as_dict() for row in self._rows],
            "report": str(self._folder / FILES[0]),
        }

    def markdown(self) -> str:
        """Return the table, with a paragraph on what was run."""
        plan = self._plan
        head = (
            f"{plan.nodes} nodes trained {plan.task}: {plan.samples} samples, {choice(plan.topology)} topology, data "
            f"split {plan.shard}, at least {plan.emulate_step_ms:g} ms per step."
        )
        titles = "| algorithm | straggler | seed | samples/s | of ideal | final loss | test accuracy | train s | |"
        if plan.slow_links and AlgorithmName.ALLREDUCE in plan.algorithms:
            head += " allreduce has no rows with a slow link, as the links of torch.distributed cannot be slowed."
        if plan.task_options:
            head += f" Options of the task: `{' '.join(plan.task_options)}`."
        if plan.lr:
            rates = ", ".join(f"{choice(algorithm)} {rate:g}" for algorithm, rate in plan.lr.items())
            head += f" Peak learning rate of each node: {rates}."
        for variant in plan.variants:
            head += f" {variant.label}: `{' '.join(variant.options)}`."
        lines = [head, "", titles, "|---" * 9 + "|"]
        for row in self._rows:
            figures = [
                number(row.samples_per_s, 0),
                number(row.ideal_fraction, 3),
                number(row.final_loss, 4),
                number(row.test_accuracy, 4),
                number(row.train_s, 1),
            ]
            note = "" if row.complete else f"stopped after {plan.time_limit_s:g} s"
            lines.append(f"| {row.title} | {row.straggler} | {row.seed} | {' | '.join(figures)} | {note} |")
        return "\n".join(lines)

    def format_row(self, row: Row) -> str:
        """Format one row as text."""
        accuracy = "" if row.test_accuracy is None else f", test accuracy {row.test_accuracy:.4f}"
        stopped = "" if row.complete else " (stopped by --time-limit)"
        fraction = number(row.ideal_fraction, 3)
        return f"    {number(row.samples_per_s, 0)} samples/s, {fraction} of ideal{accuracy}{stopped}"


def number(value: float | None, digits: int) -> str:
    return "-" if value is None else f"{value:.{digits}f}"


def draw(rows: Sequence[Row], histories: dict[Case, Sequence[LossPoint]], path: Path) -> None:
    """Write a PNG: loss against samples, loss against time, and throughput by condition."""
    from matplotlib.figure import Figure  # late: it takes half a second

    figure = Figure(figsize=SIZE_INCHES, layout="constrained")
    by_samples, by_time, rates = figure.subplots(3, 1)
    for case, history in histories.items():
        if shown := thinned([line for line in history if math.isfinite(line.loss) and line.loss > 0]):
            losses = [line.loss for line in shown]
            style = _style(case, list(histories))
            by_samples.plot([line.samples_total for line in shown], losses, **style)
            by_time.plot([line.elapsed_s for line in shown], losses, **style)
    for axes, title in ((by_samples, "samples of all nodes"), (by_time, "seconds")):
        axes.set_xlabel(title)
        axes.set_ylabel("training loss of node-0, smoothed")
        axes.set_yscale("log")
        axes.grid(alpha=0.3)
        if axes.lines:
            axes.legend(fontsize="x-small")
    _bars(rates, rows)
    figure.savefig(path, dpi=DOTS_PER_INCH)


def thinned(history: Sequence[LossPoint]) -> list[LossPoint]:
    """Average neighboring lines, so that at most `MAX_POINTS` are left. This also smooths the noise of batches."""
    size = math.ceil(len(history) / MAX_POINTS) or 1
    groups = [history[start : start + size] for start in range(0, len(history), size)]
    return [
        LossPoint(group[-1].elapsed_s, group[-1].samples_total, fmean(line.loss for line in group)) for group in groups
    ]


def _style(case: Case, cases: Sequence[Case]) -> dict[str, Any]:
    """Return a color for each algorithm or variant, and dashes for each condition; seeds share style and label."""
    titles = list(dict.fromkeys(each.title for each in cases))
    conditions = list(dict.fromkeys(each.condition for each in cases))
    same = [each for each in cases if (each.title, each.condition) == (case.title, case.condition)]
    return {
        "color": f"C{titles.index(case.title) % 10}",
        "linestyle": DASHES[conditions.index(case.condition) % len(DASHES)],
        "linewidth": 1.0,
        "label": f"{case.title}, straggler {case.condition}" if case == same[0] else None,
    }


def _bars(axes: Any, rows: Sequence[Row]) -> None:
    """Draw a group of bars per condition, with a bar per algorithm and variant: the mean over the seeds."""
    conditions = list(dict.fromkeys(row.straggler for row in rows))
    titles = list(dict.fromkeys(row.title for row in rows))
    width = 0.8 / len(titles)
    for index, title in enumerate(titles):
        places, heights = [], []
        for at, condition in enumerate(conditions):
            found = [row.samples_per_s for row in rows if (row.title, row.straggler) == (title, condition)]
            known = [rate for rate in found if rate is not None]
            if known:
                places.append(at + width * (index - (len(titles) - 1) / 2))
                heights.append(sum(known) / len(known))
        axes.bar(places, heights, width, label=title)
    axes.set_xticks(range(len(conditions)), conditions)
    axes.set_ylabel("samples per second")
    axes.set_xlabel("straggler")
    axes.legend(fontsize="small")
