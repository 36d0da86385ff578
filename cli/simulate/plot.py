"""Plot simulated training: throughput and speedup of a sweep, or the loss of one run over time."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from adpsgd_node.sim.training.run import TrainingRun

SIZE_INCHES = (11.0, 4.5)
DOTS_PER_INCH = 120

_SECOND = {
    "nodes": ("speedup", "speedup over one node"),
    "straggler": ("ideal_fraction", "fraction of the ideal throughput"),
}
"""Report field and axis title of the plot beside throughput, by the parameter that is swept."""
_OTHERWISE = ("consensus_distance", "consensus distance (relative)")


def draw_sweep(path: Path, swept: Sequence[str], runs: Sequence[TrainingRun]) -> None:
    """Plot throughput, and speedup or another measure, over the first swept parameter; one line each for the others.

    If the learning rate was scaled with the number of nodes, a dashed line shows the speedup in time to target.
    """
    across, *others = swept
    field, title = _SECOND.get(across, _OTHERWISE)
    figure = Figure(figsize=SIZE_INCHES, layout="constrained")
    left, right = figure.subplots(1, 2)
    for axes, name, label in ((left, "samples_per_s", "samples/s"), (right, field, title)):
        for line, of_line in _lines(others, runs).items():
            xs = [getattr(run.report, across) for run in of_line]
            ys = [_drawable(getattr(run.report, name)) for run in of_line]
            (drawn,) = axes.plot(xs, ys, marker="o", markersize=4, linewidth=1.2, label=line)
            if name == "speedup" and all(run.scenario.objective.scale_rate for run in of_line):
                sooner = f"{line}: time to target"
                axes.plot(
                    xs,
                    _time_to_target_speedup(of_line),
                    marker="x",
                    linestyle="--",
                    color=drawn.get_color(),
                    label=sooner,
                )
        if name == "speedup":
            counts = sorted({run.scenario.nodes for run in runs})
            axes.plot(counts, counts, color="gray", linestyle=":", label="linear")
        _scale(axes, across, logarithmic=name != "ideal_fraction")
        axes.set_xlabel("slowdown of one node" if across == "straggler" else across)
        axes.set_ylabel(label)
        axes.legend(loc="best", fontsize="small")
    figure.savefig(path, dpi=DOTS_PER_INCH)


def draw_run(path: Path, run: TrainingRun) -> None:
    """Plot loss and consensus distance of one simulation, over time and over samples."""
    figure = Figure(figsize=SIZE_INCHES, layout="constrained")
    left, right = figure.subplots(1, 2)
    points = run.points
    for axes, xs, label in (
        (left, [point.time_s for point in points], "simulated seconds"),
        (right, [point.samples for point in points], "samples"),
    ):
        axes.plot(xs, [_drawable(point.loss) for point in points], label="loss of the averaged model", linewidth=1.2)
        distances = [_drawable(point.consensus_distance) for point in points]
        axes.plot(xs, distances, label="consensus distance", linewidth=1.2)
        axes.axhline(run.scenario.objective.target, color="gray", linestyle=":", label="target")
        axes.set_yscale("log")
        axes.set_xlabel(label)
        axes.grid(alpha=0.3)
        axes.legend(loc="best", fontsize="small")
    left.set_title(run.report.lines()[0], fontsize="medium")
    figure.savefig(path, dpi=DOTS_PER_INCH)


def _lines(others: Sequence[str], runs: Sequence[TrainingRun]) -> dict[str, list[TrainingRun]]:
    """Group runs into plot lines: the runs of a line differ only in the first swept parameter."""
    lines: dict[str, list[TrainingRun]] = {}
    for run in runs:
        label = ", ".join(_label(name, getattr(run.report, name)) for name in others) or run.report.algorithm
        lines.setdefault(label, []).append(run)
    return lines


def _time_to_target_speedup(runs: Sequence[TrainingRun]) -> list[float]:
    """Return the speedup in time to target relative to the first run, times that run's number of nodes."""
    times = [_drawable(run.report.time_to_target_s) for run in runs]
    return [runs[0].scenario.nodes * times[0] / time for time in times]


def _label(name: str, value: Any) -> str:
    match name:
        case "nodes":
            return f"{value} nodes"
        case "straggler":
            return "no straggler" if value == 1 else f"{value:g}x straggler"
        case _:
            return str(value)


def _scale(axes: Any, across: str, *, logarithmic: bool) -> None:
    """Choose the scales of both axes for a sweep over the parameter `across`."""
    axes.grid(alpha=0.3)
    if across == "nodes":
        axes.set_xscale("log", base=2)
    elif across == "straggler":
        axes.set_xscale("log")
    if logarithmic:
        axes.set_yscale("log", base=2 if across == "nodes" else 10)
    else:
        axes.set_ylim(0.0, 1.1)


def _drawable(value: float | None) -> float:
    """Return NaN, which leaves a gap, for a value that a logarithmic axis cannot show."""
    return value if value is not None and math.isfinite(value) and value > 0 else math.nan
