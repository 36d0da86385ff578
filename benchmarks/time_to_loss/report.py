"""Sum up the stored cells, and plot their loss over time."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from figures.parts import time_to_loss

from time_to_loss.plan import EQUAL, SCENARIOS, SYSTEMS
from time_to_loss.results import Cell, Results


def report(results: Results, seeds: Sequence[int], plot: Path) -> dict[str, Any]:
    """Print and return the figures of each system and scenario that has all seeds, and plot those of the first."""
    cells = {
        (scenario, system): stored
        for scenario in SCENARIOS
        for system in SYSTEMS
        if all(stored := [results.read(Cell.of(system, scenario, seed)) for seed in seeds])
    }
    if not cells:
        sys.exit("no table, as no cell is measured with all seeds on this commit")
    losses = [cell["target"] for cell in next(iter(cells.values()))]
    rows = [
        {
            "scenario": SCENARIOS[scenario].title,
            "system": SYSTEMS[system],
            "settings": stored[0]["settings"],
            "seeds": [cell["outcome"] for cell in stored],
            "losses": [cell["target"] for cell in stored],
            "late": max(run["late"] for cell in stored for run in cell["runs"]),
        }
        for (scenario, system), stored in cells.items()
    ]
    _plot(plot, {key: stored[0] for key, stored in cells.items()}, losses[0])
    figures = {"size": asdict(results.size), "losses": losses, "rows": rows}
    print(f"\n{time_to_loss(figures)}\n\nplot of the first seed: {plot}\n")
    return figures


def _plot(file: Path, cells: dict[tuple[str, str], dict[str, Any]], target: float) -> None:
    """Plot the run of each cell that ended nearest to the loss."""
    from matplotlib.figure import Figure  # late: cells do not need it

    figure = Figure(figsize=(16, 6.5), layout="constrained")
    panels = dict(zip(SCENARIOS, figure.subplots(2, 4, sharey=True).flat, strict=False))
    for (scenario, system), cell in cells.items():
        run = min(cell["runs"], key=lambda run: abs(run["loss"] - cell["target"]))
        color = f"C{list(SYSTEMS).index(system)}"
        panels[scenario].plot(*zip(*run["curve"], strict=True), color=color, label=SYSTEMS[system])
        panels[scenario].plot(run["seconds"], run["loss"], "o", color=color, markeredgecolor="black")
    targets = {scenario: cell["target"] for (scenario, _), cell in cells.items()}
    figure.axes[-1].remove()
    for scenario, panel in panels.items():
        panel.axhline(targets.get(scenario, target), color="gray", linestyle=":", label="one machine's held-out loss")
        panel.set(title=SCENARIOS[scenario].title, xlabel="seconds", xlim=0, ylim=(target - 0.3, target + 1.2))
    panels[EQUAL].legend()
    figure.supylabel("training loss; dots: held-out loss of the finished model")
    figure.savefig(file, dpi=120)
