"""Simulate training in virtual time: four algorithms, any number of nodes, stragglers, links and crashes."""

from __future__ import annotations

import csv
import gc
import importlib.util
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from adpsgd_cli.typer_app import Group, TyperApp
from adpsgd_node.errors import ConfigError

if TYPE_CHECKING:
    from adpsgd_node.sim.training.run import TrainingRun

_NAME = "training"


class SimulateGroup(Group):
    """The commands of `simulate`. `training` is built only when it is used.

    Its options come from the scenario class: building it imports the simulator, which would slow down other commands.
    """

    def list_commands(self, ctx: Any) -> list[str]:
        return [*super().list_commands(ctx), _NAME]

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        return _build_command() if cmd_name == _NAME else super().get_command(ctx, cmd_name)


def _build_command() -> Any:
    from adpsgd_cli.options import with_settings
    from adpsgd_node.sim.training.scenario import TrainingScenario

    app = TyperApp(add_completion=False, pretty_exceptions_enable=False)
    app.command(_NAME)(with_settings(training, TrainingScenario))
    return typer.main.get_command(app)


def training(
    sweep: Annotated[
        list[str] | None,
        typer.Option(
            "--sweep",
            metavar="NAME=VALUES",
            help="Simulate once for each value, such as nodes=8,16,32. NAME is nodes, algorithm, topology or straggler "
            "(how many times slower the last node is). Repeat the option with another NAME for every combination.",
            show_default=False,
        ),
    ] = None,
    plot: Annotated[
        Path | None,
        typer.Option(
            "--plot", metavar="FILE", help="Plot throughput and speedup, or a single run's loss (PNG, SVG, PDF)."
        ),
    ] = None,
    table: Annotated[Path | None, typer.Option("--csv", metavar="FILE", help="Write the results as CSV.")] = None,
    as_json: Annotated[
        bool,
        typer.Option(
            "--json",
            help="Print the results as one JSON object at the end; those of a sweep are in its list `rows`.",
        ),
    ] = False,
    **given: object,
) -> None:
    """Simulate training by AD-PSGD, D-PSGD, A-PSGD or all-reduce in virtual time, and print throughput and loss.

    The loss is a noisy quadratic. Set the step time, links and model size of your own machines to see the throughput
    that they would reach. A list is given with commas, or by repeating the option.
    """
    from adpsgd_node.config import compose
    from adpsgd_node.sim.training.run import read_sweep, variations
    from adpsgd_node.sim.training.scenario import TrainingScenario

    if plot is not None:
        _check_plot(plot)
    scenario = compose(TrainingScenario, None, given, {})
    sweeps = [read_sweep(text) for text in sweep or ()]
    scenarios = list(variations(scenario, sweeps))  # check all of them first: a simulation may take hours
    runs, rows = [], []
    began = time.perf_counter()
    for varied in scenarios:
        run, row = _timed(varied)
        runs.append(run)
        rows.append(row)
        if not as_json:
            print("\n".join([*run.report.lines(), f"took:                  {row['wall_s']:.1f} s", ""]), flush=True)
        elif sweeps:
            print(f"simulation {len(rows)} of {len(scenarios)} took {row['wall_s']:.1f} s", file=sys.stderr, flush=True)
    if table is not None:
        _write_csv(table, rows)
    if plot is not None:
        _draw(plot, [each.name for each in sweeps], runs)
    if as_json:
        wall_s = round(time.perf_counter() - began, 2)
        result = {"rows": rows, "seed": scenario.seed, "wall_s": wall_s} if sweeps else rows[0]
        print(json.dumps(result, allow_nan=False))


def _timed(scenario: Any) -> tuple[TrainingRun, dict[str, Any]]:
    """Run one simulation; return it, and its report as a row with the seconds that it took."""
    from adpsgd_node.sim.training.run import simulate

    gc.collect()
    gc.disable()  # millions of events, hardly a reference cycle: collection would only cost time
    began = time.perf_counter()
    run = simulate(scenario)
    wall_s = time.perf_counter() - began
    gc.enable()
    return run, {**asdict(run.report), "wall_s": round(wall_s, 2)}


def _write_csv(path: Path, rows: Sequence[dict[str, Any]]) -> None:
    try:
        with path.open("w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]))
            writer.writeheader()
            writer.writerows(rows)
    except OSError as error:
        raise ConfigError(f"--csv: cannot write {path}: {error.strerror}") from error


def _check_plot(path: Path) -> None:
    """Check that the plot can be written, before anything is simulated. Raises `ConfigError`."""
    if path.suffix.lower() not in (".png", ".svg", ".pdf"):
        raise ConfigError(f"--plot {path}: expected a file that ends in .png, .svg or .pdf")
    if not path.resolve().parent.is_dir():
        raise ConfigError(f"--plot {path}: the folder {path.parent} does not exist: create it first")
    if importlib.util.find_spec("matplotlib") is None:
        raise ConfigError("--plot needs matplotlib: pip install 'adpsgd-node[examples]'")


def _draw(path: Path, swept: Sequence[str], runs: Sequence[TrainingRun]) -> None:
    from adpsgd_cli.simulate.plot import draw_run, draw_sweep

    try:
        if swept:
            draw_sweep(path, swept, runs)
        else:
            draw_run(path, runs[0])
    except OSError as error:
        raise ConfigError(f"--plot: cannot write {path}: {error.strerror}") from error
