"""Measure the time from the first step to a finished model that has the loss of one machine. Needs root.

    make time-to-loss                         # measure the cells that this commit lacks, then report
    make time-to-loss DO="tune"               # check the settings in plan.py; or: tune diloco slow
    make time-to-loss DO="cell ours slow"     # measure a cell again
    make time-to-loss DO="report"             # table and plot of the stored cells

Four hosts train the same language model on the same data with AdamW, in steps that sleep as long as the emulated
machine would compute. adpsgd-node runs as a user runs it: with the script of one machine, `--auto` and a key. DDP and
DiLoCo run as an expert would set them up: with bracketed settings, batches in proportion to speed, a schedule that is
just long enough (`search`), and no encryption.

The clock starts when all hosts have the model, and stops when host 0 has written the finished one (`run`), which is
evaluated afterwards. A run is stopped at twice the time of one machine. Host 0 is never killed, as DDP and DiLoCo would
not survive that.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
from dataclasses import asdict, replace
from pathlib import Path

import machine

from chaos.hosts import namespaces_missing
from time_to_loss.cells import measure, measure_missing
from time_to_loss.lab import TORCHFT
from time_to_loss.plan import DILOCO, EQUAL, KILLED, ONE, OURS, SCENARIOS, SMALL, SYSTEMS, Size
from time_to_loss.report import report
from time_to_loss.results import Cell, Results
from time_to_loss.tune import tune


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # so that the hosts are removed
    results = Results(options.results, options.size)
    rows = [(system, scenario) for system in options.systems for scenario in options.scenarios]
    cells = list(dict.fromkeys(Cell.of(*row, seed) for row in rows for seed in options.seeds))
    failed = []
    if options.verb == "tune":
        for system, scenario in rows:
            # adpsgd-node has no settings of its own, and kills leave the others' best settings as on equal machines.
            if system != OURS and scenario != KILLED and (system != ONE or scenario == EQUAL):
                print(f"best for {system} {scenario}: {tune(system, scenario, results)!r}", flush=True)
    elif options.verb == "cell":
        for cell in cells:
            measure(cell, results, options.runs)
    else:
        if options.verb == "table":
            sized = [f"--{name.replace('_', '-')}={value}" for name, value in asdict(options.size).items()]
            failed = measure_missing(cells, results, [*sized, f"--results={options.results}", f"--runs={options.runs}"])
        print(json.dumps(report(results, options.seeds, options.plot)))
    if failed:
        sys.exit(f"failed: {', '.join(map(str, failed))}")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("time_to_loss", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("verb", nargs="?", default="table", choices=["tune", "table", "cell", "report"])
    parser.add_argument("system", nargs="?", choices=SYSTEMS, help="default: all")
    parser.add_argument("scenario", nargs="?", choices=SCENARIOS, help="default: all")
    parser.add_argument("--seeds", default=[0], type=_numbers, help="such as 0,1; default: 0")
    parser.add_argument("--runs", type=int, default=3, help="most runs of adpsgd-node in a cell, if it misses the loss")
    parser.add_argument("--results", type=Path, help="folder; default: build/time-to-loss, or with -small")
    parser.add_argument("--plot", type=Path, help="file for the plot; default: in that folder")
    parser.add_argument("--small", action="store_true", help="a tiny size, which only shows that everything runs")
    for name, value in asdict(Size()).items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=type(value), help=f"default: {value!r}")
    options = parser.parse_args()
    given = {name: value for name in asdict(Size()) if (value := getattr(options, name)) is not None}
    options.size = replace(SMALL if options.small else Size(), **given)
    options.results = options.results or machine.ROOT / f"build/time-to-loss{'-small' if options.small else ''}"
    options.plot = options.plot or options.results / "time-to-loss.png"
    options.systems = [options.system] if options.system else list(SYSTEMS)
    options.scenarios = [options.scenario] if options.scenario else list(SCENARIOS)
    if options.size.steps < 1:
        parser.error(f"--steps {options.size.steps}: give 1 or more")
    if options.verb != "report":
        if why := namespaces_missing():
            parser.error(why)
        if DILOCO in options.systems and not Path(os.environ.get(TORCHFT, ""), "bin/torchft_lighthouse").exists():
            parser.error(f"{TORCHFT} names no virtual environment with torchft: use `make time-to-loss`")
    return options


def _numbers(text: str) -> list[int]:
    return [int(number) for number in text.split(",")]


if __name__ == "__main__":
    main()
