"""Print the table of the stored cells, and plot their loss over time."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any

from time_to_loss.plan import DILOCO, EQUAL, OURS, SCENARIOS, SYSTEMS
from time_to_loss.results import Cell, Results, tuning_name
from time_to_loss.search import estimate

PLOT_FILE = "time-to-loss.png"


def report(results: Results, seeds: Sequence[int]) -> None:
    """Print a row for each system and scenario that has all seeds, and what they were measured with."""
    targets = [results.read(Cell(OURS, EQUAL, seed).reference) for seed in seeds]
    if not all(targets):
        print("no table, as DDP on equal machines is not measured with all seeds")
        return
    losses = [target["runs"][0]["loss"] for target in targets]
    rows = {
        (scenario, system): stored
        for scenario in SCENARIOS
        for system in SYSTEMS
        if all(stored := [results.read(Cell(system, scenario, seed)) for seed in seeds])
    }
    print(f"\nTime to DDP's held-out loss, {', '.join(f'{loss:.3f}' for loss in losses)}, with seeds {list(seeds)}\n")
    print("| machines | system | seconds, by seed | relative to ours | steps | sent by all | settings | late |")
    print("|---" * 8 + "|")
    ours: dict[str, float] = {}
    for (scenario, system), stored in rows.items():
        found = [estimate(cell["runs"], loss) for cell, loss in zip(stored, losses, strict=True)]
        seconds, steps, sent = (
            statistics.fmean(getattr(each, key) for each in found) for key in ("seconds", "steps", "sent_bytes")
        )
        exact = not any(each.bound for each in found)
        if system == OURS and exact:
            ours[scenario] = seconds
        columns = [
            SCENARIOS[scenario].title,
            SYSTEMS[system],
            ", ".join(f"{each.bound}{each.seconds:.0f}" for each in found),
            f"{seconds / ours[scenario]:.2f}" if exact and scenario in ours else "",
            f"{steps:.0f}",
            f"{sent / 1e6:,.0f} MB",
            _settings(results, system, scenario, stored),
            f"{100 * max(run['late'] for cell in stored for run in cell['runs']):.1f} %",
        ]
        print(f"| {' | '.join(columns)} |")
    print("\n>: no run reached the loss; <: all passed it. late: time by which busy processors delayed padded steps")
    for origin in sorted({f"commit {cell['commit']}; {cell['machine']}" for row in rows.values() for cell in row}):
        print(origin)
    print(results.size)
    _plot(results, {key: row[0] for key, row in rows.items()}, losses[0])


def _settings(results: Results, system: str, scenario: str, stored: Sequence[dict[str, Any]]) -> str:
    """Return the settings of a row, and whether they are not the bracketed ones."""
    used, tuned = stored[0]["tuning"], results.read(tuning_name(system, scenario))
    text = ", ".join(f"{name} {value:g}" for name, value in used.items() if system == DILOCO or name == "rate")
    if not tuned or any(cell["tuning"] != tuned["tuning"] for cell in stored):
        return f"{text} (not bracketed)"
    return text + "".join(f" ({name} at the end of its range)" for name in tuned["at_end"])


def _plot(results: Results, cells: dict[tuple[str, str], dict[str, Any]], target: float) -> None:
    """Plot the run of each cell that ended nearest to the loss."""
    from matplotlib.figure import Figure  # late: cells do not need it

    figure = Figure(figsize=(10, 6.5), layout="constrained")
    panels = dict(zip(SCENARIOS, figure.subplots(2, 2, sharey=True).flat, strict=True))
    for (scenario, system), cell in cells.items():
        run = min(cell["runs"], key=lambda run: abs(run["loss"] - target))
        color = f"C{list(SYSTEMS).index(system)}"
        panels[scenario].plot(*zip(*run["curve"], strict=True), color=color, label=SYSTEMS[system])
        panels[scenario].plot(run["seconds"], run["loss"], "o", color=color, markeredgecolor="black")
    for scenario, panel in panels.items():
        panel.axhline(target, color="gray", linestyle=":", label="DDP's held-out loss")
        panel.set(title=SCENARIOS[scenario].title, xlabel="seconds", xlim=0, ylim=(target - 0.3, target + 1.5))
    panels[EQUAL].legend()
    figure.supylabel("training loss; dots: held-out loss of the finished model")
    figure.savefig(results.folder / PLOT_FILE, dpi=120)
    print(f"plot of the first seed: {results.folder / PLOT_FILE}")
