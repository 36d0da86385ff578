"""Measure learning rates with replicas of a small language model in one process. The last line is one JSON object.

    PYTHONPATH=benchmarks python -m rates gain       # --adascale at four rates, for 2 to 32 replicas
    PYTHONPATH=benchmarks python -m rates scaling    # up to 128 replicas, beside all-reduce; also a convolutional net
    PYTHONPATH=benchmarks python -m rates rare       # slow links, with and without outer momentum
    PYTHONPATH=benchmarks python -m rates interval   # fast links, at the chosen intervals
    PYTHONPATH=benchmarks python -m rates divide     # divided steps; goes on where an earlier call has ended

Each takes one processor for 10 to 60 minutes, and logs its runs to stderr.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import machine
import torch

from rates.divide import STEPS, divisions
from rates.gain import BEST_RATES, gains
from rates.interval import intervals
from rates.rare import GROUPS, compare
from rates.scaling import TASKS, scaling


def main() -> None:
    parser = argparse.ArgumentParser("rates", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    verbs = parser.add_subparsers(dest="verb", required=True)
    of_gain = verbs.add_parser("gain")
    of_gain.add_argument("--optimizers", nargs="+", choices=BEST_RATES, default=list(BEST_RATES))
    of_gain.add_argument("--replicas", type=int, nargs="+", default=[2, 4, 8, 32])
    of_gain.add_argument("--batches", type=int, default=8192, help="of one machine")
    of_scaling = verbs.add_parser("scaling")
    of_scaling.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    of_scaling.add_argument("--replicas", type=int, nargs="+", default=[2, 8, 32, 128])
    of_scaling.add_argument("--batches", type=int, default=32768, help="of one machine")
    of_rare = verbs.add_parser("rare")
    of_rare.add_argument("--groups", nargs="+", choices=GROUPS, default=list(GROUPS), metavar="TITLE")
    of_rare.add_argument("--batches", type=int, default=4096, help="of one machine, at most")
    of_interval = verbs.add_parser("interval")
    of_interval.add_argument("--widths", type=int, nargs="+", default=[32, 48])
    of_interval.add_argument("--replicas", type=int, nargs="+", default=[2, 4])
    of_interval.add_argument("--costs", type=float, nargs="+", default=[0.05, 2.0], help="of an exchange, in steps")
    of_interval.add_argument("--batches", type=int, default=4096, help="of one machine")
    of_divide = verbs.add_parser("divide")
    of_divide.add_argument("--folder", type=Path, help="keeps the results; default: one for the commit in build")
    of_divide.add_argument("--cells", default="", metavar="REGEX", help="as in 'SGD scratch best 4 equal'")
    of_divide.add_argument("--whole", action=argparse.BooleanOptionalAction, default=True, help="also whole steps")
    of_divide.add_argument("--batches", type=int, default=max(STEPS), help="steps of one machine, at most")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # else runs near divergence take several times as long
    if options.verb == "gain":
        print(json.dumps({"rows": list(gains(options.optimizers, options.replicas, options.batches))}))
    elif options.verb == "scaling":
        found = [row for name in options.tasks for row in scaling(TASKS[name], options.replicas, options.batches)]
        print(json.dumps({"rows": found}))
    elif options.verb == "rare":
        print(json.dumps({"rows": list(compare(options.groups, options.batches))}))
    elif options.verb == "divide":
        folder = options.folder or machine.ROOT / "build/rates-divide" / machine.commit()
        rows = divisions(folder, options.cells, whole=options.whole, most_steps=options.batches)
        print(json.dumps({"rows": list(rows)}))
    else:
        print(json.dumps({"rows": list(intervals(options.widths, options.replicas, options.costs, options.batches))}))


if __name__ == "__main__":
    main()
